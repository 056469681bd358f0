"""Networks, action distributions and the normalisation of their inputs."""

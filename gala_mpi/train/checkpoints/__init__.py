"""A rank's state into checkpoints, and back on a resume."""

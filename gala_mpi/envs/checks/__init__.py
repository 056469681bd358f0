"""Warnings about environments that would train, but badly. What ends a run is in `envs.finite`."""

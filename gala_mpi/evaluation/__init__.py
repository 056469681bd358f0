"""Uses what a run has learned: `load_policy`, `evaluate`, and the commands `eval` and `check`."""

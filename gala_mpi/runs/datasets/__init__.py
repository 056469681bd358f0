"""Transitions on disk, together with their spaces: those of runs and evaluations, and Minari datasets."""

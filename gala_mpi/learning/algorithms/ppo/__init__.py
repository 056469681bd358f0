"""Proximal policy optimisation, classic and interleaved."""

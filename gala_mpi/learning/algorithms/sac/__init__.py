"""Soft actor-critic (Haarnoja et al. 2018, arXiv:1812.05905), on a replay of the whole job's transitions."""

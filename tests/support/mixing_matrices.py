"""A topology as a dense matrix, against which tests check what ranks compute from their own weights."""

import math

import numpy as np


def mixing_matrix(topology, update=1):
    """W, with x <- W x at this update if every message arrives at once: (N, N) float64, row-stochastic."""
    matrix = np.zeros((topology.size, topology.size))
    for rank in range(topology.size):
        sources = topology.rule.sources(rank, topology.turn(update))
        matrix[rank, list(sources)] = list(sources.values())
        matrix[rank, rank] = 1 - math.fsum(sources.values())
    return matrix

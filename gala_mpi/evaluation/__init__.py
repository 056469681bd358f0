"""Using what a run has learned, while it trains or later. No MPI.

Imports `learning`, `storage`, `gossip.moments`, `config` and the ground; imported by `train` and `commands`. Entry
points: `trained.load_policy` and `evaluation.evaluate`.
"""

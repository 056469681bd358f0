"""What a run has learned: its policies, read from its folder and made again, while it goes on or later. No MPI.

Imports `learning`, `storage`, `gossip.moments` and the ground; imported by `eval` and `export`. Entry point:
`parameters.find`.
"""

"""What a run leaves on disk: its folder and lease, checkpoints, metrics, transitions and evaluations.

`run_folder` describes the folder. `recorder` writes the metrics of `schema`, `reader` reads them, and `summary` and
`outcome` say how a run stands. The analysis imports this package, so only `datasets` and `resume` may need Gymnasium or
MPI.
"""

"""python analysis/consensus.py RUN: runs `gala-mpi-analysis consensus RUN` from a checkout."""

import sys

from gala_analysis.__main__ import main

if __name__ == "__main__":
    sys.argv.insert(1, "consensus")
    main()

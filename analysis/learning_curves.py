"""python analysis/learning_curves.py RUN: runs `gala-mpi-analysis learning-curves RUN` from a checkout."""

import sys

from gala_analysis.__main__ import main

if __name__ == "__main__":
    sys.argv.insert(1, "learning-curves")
    main()

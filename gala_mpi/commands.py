"""The line that job scripts of another version get.

Those of 0.3.0 and 0.4.0 run `python -m gala_mpi.commands.jobs.decide`, and quote the last line that it prints. Without
a module of this name, that would be an ImportError, with the advice to check the installation.
"""

import sys

OTHER_SCRIPTS = (
    "the job scripts are from another version of gala-mpi; move all jobs/*.sh but env.sh away, and rerun "
    "gala-mpi jobs init"
)

if "gala_mpi.commands.jobs.decide" in sys.orig_argv:
    sys.exit(OTHER_SCRIPTS)

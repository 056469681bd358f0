#!/bin/sh
# Let the survivors of a killed rank go on under MPICH's mpirun:
#
#   mpirun -disable-auto-cleanup -n 32 sh jobs/outlive.sh gala-mpi train
#
# This parent outlives its rank by a second, for two reasons. srun and Open MPI's mpirun need no such thing.
#
# - MPICH's process manager ends all ranks, in spite of -disable-auto-cleanup, if it notices a rank's death before
#   the end of that rank's connection to it. The second lets it notice the connection first.
# - mpirun tells the other nodes of each rank that ends, even if it ends well. If a node has left by then, mpirun
#   dies of SIGPIPE. The second keeps the node there.
trap '' USR1       # the process manager tells survivors of a death by it
trap : TERM INT HUP    # for the rank to act on
"$@"
code=$?
sleep 1
exit "$code"

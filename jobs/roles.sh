#!/usr/bin/env bash
# Let each rank become gala-mpi or the solver. Launchers differ in how they start two programs, and in their quoting:
#
#   srun bash jobs/roles.sh LEARNERS STRIDE WORDS ./solver case.nml gala-mpi train ...
#
# The solver's command has so many WORDS. Every STRIDE-th rank learns, so that each learner lies beside its solver's ranks.
learners=$1 stride=$2 words=$3
shift 3
# Slurm's comes last: under an mpirun it is the number of the node's daemon.
rank=${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-${PMIX_RANK:-${PALS_RANKID:-${ALPS_APP_PE:-${SLURM_PROCID:-}}}}}}
if [[ -z "$rank" ]]; then
    echo "jobs/roles.sh: the launcher does not tell a rank its number; set GALA_MPI_LAUNCHER to srun or mpirun" >&2
    exit 2
fi
if ((rank % stride == 0 && rank / stride < learners)); then exec "${@:words+1}"; fi
exec "${@:1:words}"

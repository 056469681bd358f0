#!/usr/bin/env bash
# Train with an MPI solver on a Slurm cluster: some tasks run gala-mpi, and all others the solver.
#
#   GALA_MPI_LEARNERS=4 sbatch jobs/train-solver.sbatch --total-steps 1M -- ./solver case.nml
#
# What stands before -- goes to `gala-mpi train`, and the solver's command follows it. Of these 20 tasks 4 learn, each
# with an instance of 4 ranks. --eval-every needs the ranks of one instance more: 24 tasks. All else is as in
# jobs/train.sbatch: the job checkpoints before its time limit, and goes on later.
# Change what is marked <...>. To use a line that begins with ##, remove one #:
#
#SBATCH --job-name=gala-solver
# <The account to charge, and the partition, if your site wants them.>
##SBATCH --account=...
##SBATCH --partition=...
# <Nodes, ranks on each (of both programs together), cores of each rank, memory of each core.>
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=20
#SBATCH --cpus-per-task=1
#SBATCH --mem-per-cpu=1G
# <If Slurm counts a core as two CPUs: whole cores for the ranks.>
##SBATCH --hint=nomultithread
# <At least 10 minutes; a short limit begins sooner, and costs a restart.>
#SBATCH --time=08:00:00
#SBATCH --output=logs/%x-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@300

# <The ranks of gala-mpi.>
learners="${GALA_MPI_LEARNERS:-4}"

here="${SLURM_SUBMIT_DIR:-.}/jobs"
# shellcheck source=jobs/job.sh
source "$here/job.sh" || { echo "submit this from the folder that has jobs/ in it" >&2; exit 2; }
begin "$@"
# shellcheck source=jobs/solver.sh
source "$here/solver.sh"
train_with_solver "${GALA_MPI_OUT:-$runs/$SLURM_JOB_NAME-$SLURM_JOB_ID}" "$learners" "$@"

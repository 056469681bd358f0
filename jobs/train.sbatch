#!/usr/bin/env bash
# Train on a Slurm cluster, one rank per task.
#
#   mkdir -p logs                                      # once: Slurm makes no folder for its logs
#   edit jobs/env.sh                                   # once: your modules and environment
#   sbatch jobs/doctor.sbatch                          # once: check MPI, the nodes and the file system
#   sbatch jobs/train.sbatch --env BreakoutNoFrameskip-v4     # from the folder that has jobs/ and logs/ in it
#
# What follows the script's name goes to `gala-mpi train`. The run's folder is runs/<job name>-<job id>, or GALA_MPI_OUT.
# Five minutes before its time limit the job is signalled. It checkpoints the run, goes into the queue again, and then goes on
# with it, until the run has ended. Its exit code is that of the run (`gala-mpi status`).
# Change what is marked <...>. To use a line that begins with ##, remove one #:
#
#SBATCH --job-name=gala-mpi
# <The account to charge, and the partition, if your site wants them.>
##SBATCH --account=...
##SBATCH --partition=...
# <Nodes, ranks on each, cores of each rank, memory of each core. A rank fills a core.>
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=16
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

here="${SLURM_SUBMIT_DIR:-.}/jobs"
# shellcheck source=jobs/job.sh
source "$here/job.sh" || { echo "submit this from the folder that has jobs/ in it" >&2; exit 2; }
begin "$@"
train "${GALA_MPI_OUT:-$runs/$SLURM_JOB_NAME-$SLURM_JOB_ID}" "$@"

#!/usr/bin/env bash
# Compare gossip, all-reduce and no exchange, on the same nodes, one after the other; then draw their learning curves.
# First edit jobs/env.sh and run jobs/doctor.sbatch, as jobs/train.sbatch says.
#
#   mkdir -p logs
#   sbatch jobs/compare.sbatch --env PongNoFrameskip-v4 --total-steps 10_000_000
#
# What follows the script's name goes to all three. The runs are runs/<job name>-<job id>/gossip and so on, and the picture is
# beside them. The job goes on by itself after its time limit, with the run that it was at. The picture needs
# pip install 'gala-mpi[analysis]'.
# Change what is marked <...>. To use a line that begins with ##, remove one #:
#
#SBATCH --job-name=compare
# <The account to charge, and the partition, if your site wants them.>
##SBATCH --account=...
##SBATCH --partition=...
# <Nodes, ranks on each, cores of each rank, memory of each core.>
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=16
#SBATCH --cpus-per-task=1
#SBATCH --mem-per-cpu=1G
# <To train on GPUs: those of each node. Then also raise the memory above to 4G.>
##SBATCH --gpus-per-node=1
# <If Slurm counts a core as two CPUs: whole cores for the ranks.>
##SBATCH --hint=nomultithread
# <At least 10 minutes.>
#SBATCH --time=08:00:00
#SBATCH --output=logs/%x-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@300

here="${SLURM_SUBMIT_DIR:-.}/jobs"
# shellcheck source=jobs/job.sh
source "$here/job.sh" || { echo "submit this from the folder that has jobs/ in it" >&2; exit 2; }
begin "$@"
if [[ -n "${SLURM_JOB_GPUS:-}" ]]; then start_mps; fi
compare "${GALA_MPI_OUT:-$runs/$SLURM_JOB_NAME-$SLURM_JOB_ID}" "$@"

#!/usr/bin/env bash
# Train with several agents on each GPU: ranks of a node are dealt out over its GPUs, which they share by NVIDIA's MPS.
# First edit jobs/env.sh and run jobs/doctor.sbatch, as jobs/train.sbatch says.
#
#   mkdir -p logs
#   sbatch jobs/train-gpu.sbatch --env PongNoFrameskip-v4     # from the folder that has jobs/ and logs/ in it
#
# The job starts MPS on each of its nodes, and ends it; that needs Slurm 22.05 or newer. Where MPS is unavailable it says so,
# and ranks take turns on the GPU. All else is as in jobs/train.sbatch.
# With --delivery device on several nodes it probes CUDA-aware MPI before MPS starts, which fails on shared
# EXCLUSIVE_PROCESS GPUs. There, probe by hand with one rank per GPU, and remove probe_gpu_put below.
# Change what is marked <...>. To use a line that begins with ##, remove one #:
#
#SBATCH --job-name=gala-mpi-gpu
# <The account to charge, and the partition that has GPUs.>
##SBATCH --account=...
##SBATCH --partition=...
# <Nodes, GPUs of each, ranks on each: four to eight a GPU; cores of each rank, memory of each core.>
#SBATCH --nodes=1
#SBATCH --gpus-per-node=1
#SBATCH --ntasks-per-node=8
#SBATCH --cpus-per-task=2
#SBATCH --mem-per-cpu=4G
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
probe_gpu_put
start_mps
train "${GALA_MPI_OUT:-$runs/$SLURM_JOB_NAME-$SLURM_JOB_ID}" --device cuda "$@"

#!/usr/bin/env bash
# Train several runs, each a job of its own: one for each seed, or one for each line of a file.
# First edit jobs/env.sh and run jobs/doctor.sbatch, as jobs/train.sbatch says.
#
#   mkdir -p logs
#   sbatch jobs/array.sbatch --env PongNoFrameskip-v4                                   # seeds 1 to 4
#   GALA_MPI_MEMBERS=members.txt sbatch --array=1-9 jobs/array.sbatch            # line 1 to 9 of members.txt
#
# A line of that file has arguments of `gala-mpi train`, such as: --topology ring --seed 3  # a comment
# Its quotes are a shell's.
# What follows the script's name goes to all members. Each has its own folder, runs/<job name>-<array's job id>/<member>, and
# its own log, and goes on by itself after its time limit. A member that failed is run again alone, in the same folder:
#
#   GALA_MPI_OUT=runs/array-<array's job id> sbatch --array=3 jobs/array.sbatch --env PongNoFrameskip-v4
#
# All of them together:  gala-mpi status runs/array-<array's job id>/*
# Change what is marked <...>. To use a line that begins with ##, remove one #:
#
#SBATCH --job-name=array
# <The account to charge, and the partition, if your site wants them.>
##SBATCH --account=...
##SBATCH --partition=...
# <The members; %2 at the end lets two of them run at a time.>
#SBATCH --array=1-4
# <Nodes, ranks on each, cores of each rank, memory of each core; for one member.>
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=16
#SBATCH --cpus-per-task=1
#SBATCH --mem-per-cpu=1G
# <If Slurm counts a core as two CPUs: whole cores for the ranks.>
##SBATCH --hint=nomultithread
# <At least 10 minutes.>
#SBATCH --time=08:00:00
#SBATCH --output=logs/%x-%A-%a.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@300

here="${SLURM_SUBMIT_DIR:-.}/jobs"
# shellcheck source=jobs/job.sh
source "$here/job.sh" || { echo "submit this from the folder that has jobs/ in it" >&2; exit 2; }
array=1
begin "$@"
member="${SLURM_ARRAY_TASK_ID:-}"
[[ -n "$member" ]] || refuse "SLURM_ARRAY_TASK_ID: is not set; submit this with --array=1-4, say"
folder="${GALA_MPI_OUT:-$runs/$SLURM_JOB_NAME-$SLURM_ARRAY_JOB_ID}"
of_member "$member" "$@"
words_of "$line"
train "$folder/$member" "$@" "${words[@]}"

# shellcheck shell=bash
# What all job scripts share. They read it; nothing in it depends on a site (see env.sh).
#
#   begin                   the environment, the launcher, and a banner that says what runs where
#   start_mps               NVIDIA's MPS on each node, until the job ends; LSF starts it by itself
#   probe_gpu_put           with --delivery device on several nodes: try, by other ranks, whether MPI can send from GPUs
#   on_ranks COMMAND        run a command on all ranks
#   train OUT [ARGUMENT]    train in the folder OUT; returns the run's exit code, or ends the job, which goes on later
#   compare OUT [ARGUMENT]  train by gossip, all-reduce and no exchange, in folders of OUT; then draw their learning curves
#   by_variables COMMAND    train or compare by GALA_MPI_OUT and GALA_MPI_ARGS, as PBS and LSF give a script no arguments
#
# A run's own record (`gala-mpi status`) tells how it has ended: launchers may say 0 after a signal, or 137 of one rank
# that was killed.
set -euo pipefail
# shellcheck source=jobs/output.sh
source "${here:?}/output.sh"
# shellcheck source=jobs/pbs.sh
source "$here/pbs.sh"

# So many starts in a row that come no further are the last; so many that only wait for another job's run, too.
most_idle=3 most_held=20
# So long schedulers may take to find that a node is dead: Slurm 300 s, PBS 310 s. They end the job then, and begin it again.
dead_node_s=330
# What LSF queues a job again for (#BSUB -Q). A run's own exit codes are others.
lsf_again=85

# Told of the time limit; told that the job is cancelled or preempted; the launcher of the ranks, while there is one.
warned="" ended="" ranks_pid="" passed_on="" last_resort=""
# Given by a script that is for several runs: the folder of all, and that it is for an array.
folder="" array=""
timer="" notes="" about_job=""
trap 'warned=1; pass_on' USR1
# LSF's bkill sends INT first.
trap 'ended=1; pass_on' TERM INT
# What is to be done at the end.
leaving=()
trap 'leave; end_output' EXIT

leave() {
    local act
    for act in ${leaving[@]+"${leaving[@]}"}; do eval "$act" || :; done
} 2> /dev/null

say() { echo "job: $*"; }

refuse() {
    echo "$*" >&2
    exit 2
}

# The words of a text, into `words`; quotes keep some together, and nothing is run or expanded.
words=()
# shellcheck disable=SC2034  # the script that asks reads them
words_of() {
    xargs <<< "$1" > /dev/null 2>&1 || refuse "$1: unmatched quote; close it, or escape it with a backslash"
    mapfile -t words < <(xargs -r printf '%s\n' <<< "$1")
}

# Sleep in a way that a signal's trap does not wait for.
pause() {
    sleep "$1" &
    local sleeping=$!
    # What is left of it would keep the job's output open.
    wait "$sleeping" || kill "$sleeping" 2> /dev/null || :
}

# Do something some seconds later, unless this script has ended by then.
later() {
    (
        trap 'kill "$!"; exit' TERM
        sleep "$1" &
        wait "$!"
        shift
        "$@"
    ) 2> /dev/null &
    leaving+=("kill $!")
}

# Ask Slurm about this job as it is now. Member 3 of array 7 is 7_3: 7 is all of it.
ask() {
    local tries
    for ((tries = 0; tries < 3; ++tries)); do
        about_job=$(scontrol show job "$job" 2> /dev/null) && break
        pause 1
    done
}

# What it said when it was last asked, such as the JobState; nothing if it said nothing.
fact() {
    local said
    said=$(tr ' ' '\n' <<< "$about_job" | sed -n "s|^$1=||p" | head -n 1)
    case "$said" in "(null)" | None | N/A | Unknown) ;; *) printf '%s' "$said" ;; esac
}

# Give it what the job script was given: it may have to be submitted again.
begin() {
    submitted=("$@")
    keep_output
    if [[ -n "${PBS_JOBID:-}" && -z "${SLURM_JOB_ID:-}" ]]; then pbs_receive; fi
    # Modules and environments are written for shells that bear with them.
    set +eu
    # shellcheck source=jobs/env.sh
    source "$here/env.sh" || refuse "jobs/env.sh: ends with an error"
    if [[ -n "$environment" ]]; then
        if [[ ! -e "$environment/bin/activate" ]]; then
            refuse "GALA_MPI_ENV: $environment is not a virtual environment; set it to the one that gala-mpi is installed in"
        fi
        # shellcheck source=/dev/null
        source "$environment/bin/activate"
    fi
    set -eu
    command -v gala-mpi > /dev/null || refuse "gala-mpi: not found; see GALA_MPI_ENV in jobs/env.sh"
    case "$again" in auto | resubmit | no) ;; *) refuse "GALA_MPI_AGAIN: $again; expected auto, resubmit or no" ;; esac
    find_the_ranks
    # Libraries must not start threads of their own on top.
    export OMP_NUM_THREADS="$cores"
    # The first is left by sbatch --export=NONE, and keeps the environment from the ranks. The others mislead the srun by which
    # an mpirun starts its daemons: it gives all ranks of a node one core, or ends over a contradiction.
    unset SLURM_EXPORT_ENV SRUN_CPUS_PER_TASK SLURM_TRES_PER_TASK
    say "$(date '+%Y-%m-%d %H:%M:%S %Z'), $name $job, restart $restarts"
    choose_launcher
    say "$ranks ranks of $cores core(s) on $nodes"
    say "$library, started by: ${launcher[*]}"
    if [[ $scheduler == slurm ]] && by_open_mpi; then shield_the_daemons; fi
    if [[ $scheduler == pbs && "$nodes" == *,* ]] && ! by_open_mpi; then
        pbs_forward_no_gpus
        if [[ "$how" == mpirun && "$library" == MPICH* ]]; then pbs_start_mpich_ranks "$here"; fi
    fi
}

# Which scheduler, job and start this is, and how many ranks on which nodes.
find_the_ranks() {
    restarts=0 hosts="" member=""
    if [[ -n "${SLURM_JOB_ID:-}" ]]; then
        scheduler=slurm job=$SLURM_JOB_ID name="$SLURM_JOB_NAME" nodes="${SLURM_JOB_NODELIST:-}"
        restarts="${SLURM_RESTART_COUNT:-0}" cores="${SLURM_CPUS_PER_TASK:-$cores}"
        if [[ -n "${SLURM_ARRAY_TASK_ID:-}" ]]; then
            job="${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
            [[ -n "$array" ]] || refuse "--array: all members would be the same run; use jobs/array.sbatch"
        fi
        # With --ntasks-per-node alone, some versions of Slurm set no number of tasks.
        ranks="${SLURM_NTASKS:-$((${SLURM_NNODES:-0} * ${SLURM_NTASKS_PER_NODE:-0}))}"
        [[ "$ranks" != 0 ]] ||
            refuse "SLURM_NTASKS: is not set, nor SLURM_NNODES and SLURM_NTASKS_PER_NODE; add #SBATCH --ntasks=<ranks>"
    elif [[ -n "${PBS_JOBID:-}" ]]; then
        scheduler=pbs job=$PBS_JOBID name="$PBS_JOBNAME" hosts=$PBS_NODEFILE member=${PBS_ARRAY_INDEX:-}
        ranks=$(wc -l < "$PBS_NODEFILE") nodes=$(sort -u "$PBS_NODEFILE" | paste -sd, -)
    elif [[ -n "${LSB_JOBID:-}" ]]; then
        scheduler=lsf job=$LSB_JOBID name="$LSB_JOBNAME" hosts=${LSB_DJOB_HOSTFILE:-} ranks=$LSB_DJOB_NUMPROC
        nodes="${LSB_MCPU_HOSTS:-}"
        if [[ "${LSB_JOBINDEX:-0}" != 0 ]]; then member=$LSB_JOBINDEX job+="[$member]"; fi
    else
        refuse "not running in a Slurm, PBS or LSF job: submit it with sbatch, qsub or bsub"
    fi
    number=${job//[^0-9A-Za-z]/-}
    # LSF does not tell how often it has begun a job.
    if [[ $scheduler == lsf && -s "$runs/.job-$number" ]]; then read -r _ _ _ restarts < "$runs/.job-$number"; fi
}

# The MPI library; its own launcher, what is to stand between that and the ranks, and the signal that it passes on; the PMI
# that it needs of srun, and whether srun serves as well.
find_the_library() {
    library=$(python -c 'import mpi4py; mpi4py.rc.initialize = False
from mpi4py import MPI; print(" ".join(MPI.Get_library_version().split("\n")[0].split(",")[0].strip("\0").split()))' 2>&1) ||
        refuse "no MPI library can be loaded (${library##*$'\n'}): $(remedy)"
    library=${library##*$'\n'}
    around=() passed=USR1 srun_serves=1
    case "$library" in
        *"Open MPI"*)
            # With pmix Slurm ends a step that has lost a rank. The launcher may not know PBS or LSF.
            own=(mpirun ${hosts:+--hostfile "$hosts"} -n "$ranks") fitting=pmix srun_serves=""
            # It may bind a rank to one core, whatever the rank was given.
            if ((cores > 1)); then own+=(--bind-to none); fi
            if [[ -n "$hosts" ]]; then
                # shellcheck disable=SC2046  # names
                pass_variables PATH LD_LIBRARY_PATH PYTHONPATH OMP_NUM_THREADS MPI4PY_LIBMPI \
                    $(compgen -e | grep -E '^(GALA_MPI|UCX|FI|HDF5)_')
            fi
            if [[ "$library" == *"Open MPI v4"* ]]; then
                # Its other windows refuse threads between nodes.
                export OMPI_MCA_osc="${OMPI_MCA_osc:-sm,rdma,ucx}"
            else
                # Version 4 may never end with it, once a rank has.
                own+=(--enable-recovery)
            fi
            ;;
        *Intel*)
            # Its mpirun is a script that passes no signal on. Older versions find Slurm's PMI by this variable alone.
            own=(mpiexec.hydra -n "$ranks") fitting=pmi2 srun_serves=${I_MPI_PMI_LIBRARY:-}
            ;;
        # Without -d all threads of a rank share one core.
        *CRAY*) own=(aprun -n "$ranks" -d "$cores") fitting=cray_shasta ;;
        *MPICH*)
            own=(mpirun -disable-auto-cleanup -n "$ranks") fitting=pmi2
            # Under it ranks pay no heed to SIGUSR1, by which MPICH tells of another's death.
            around=(sh "$here/outlive.sh") passed=TERM
            ;;
        *) own=(mpirun -n "$ranks") fitting=pmi2 ;;
    esac
}

# What helps where mpi4py finds no library.
remedy() {
    if command -v mpicc > /dev/null; then
        echo "build mpi4py for the MPI of this machine: MPICC=$(command -v mpicc) pip install --force-reinstall --no-deps" \
            "--no-cache-dir --no-binary mpi4py mpi4py"
    else
        echo "load your site's in jobs/env.sh, or pip install mpich"
    fi
}

# Where Open MPI does not know the scheduler, it reaches other nodes by ssh. Ranks there get only the variables named here.
pass_variables() {
    local name
    for name in "$@"; do
        if [[ -n "${!name:-}" ]]; then own+=(-x "$name"); fi
    done
}

choose_launcher() {
    local own fitting srun_serves
    find_the_library
    if [[ "$how" == auto ]]; then
        how=mpirun
        # Who has chosen a PMI means srun.
        if [[ "$pmi" != auto ]] || { [[ $scheduler == slurm && "$srun_serves" ]] && srun_has "$fitting"; }; then how=srun; fi
    fi
    if [[ "$pmi" == auto ]]; then pmi=$fitting; fi
    if [[ "$how" != mpirun ]]; then around=() passed=USR1; fi
    # What binds ranks under srun would bind an mpirun's daemons, and all ranks of a node with them, to one core.
    if [[ "$how" == mpirun && $scheduler == slurm ]]; then export SLURM_CPU_BIND=none; fi
    case "$how" in
        mpirun) launcher=("${own[@]}") ;;
        # Ranks that survive the death of another go on.
        srun) launcher=(srun --mpi="$pmi" --kill-on-bad-exit=0 --cpus-per-task="$cores") ;;
        *)
            words_of "$how"
            launcher=("${words[@]}")
            ;;
    esac
    command -v "${launcher[0]}" > /dev/null ||
        refuse "${launcher[0]}: not found: load its module in jobs/env.sh, or set GALA_MPI_LAUNCHER to what starts ranks here"
}

# Slurm preempts by SIGTERM to the ranks and to Open MPI's daemons, which would kill the ranks at once.
shield_the_daemons() {
    # With its whole path: srun would take any file named env, such as the one that uv's installer leaves.
    local deaf="/usr/bin/env --block-signal=TERM"
    if $deaf true 2> /dev/null; then
        export PRTE_MCA_prte_launch_agent="${PRTE_MCA_prte_launch_agent:-$deaf prted}"
        export OMPI_MCA_orte_launch_agent="${OMPI_MCA_orte_launch_agent:-$deaf orted}"
    else
        say "/usr/bin/env cannot block a signal (GNU coreutils 8.31 can): if this job is preempted, it loses the work since" \
            "its last checkpoint; GALA_MPI_LAUNCHER=srun avoids that"
    fi
}

srun_has() { srun --mpi=list 2>&1 | grep -w "$1" > /dev/null; }

start_mps() {
    # A daemon that was killed leaves its files.
    local folder="/tmp/mps-$number-$restarts" daemon reach=() each started=1
    if ! daemon=$(command -v nvidia-cuda-mps-control); then
        say "nvidia-cuda-mps-control: not found; ranks that share a GPU take turns on it"
        return
    fi
    # srun reaches all nodes at once, PBS's command one.
    if [[ $scheduler == slurm ]]; then
        reach=("srun --mpi=none --nodes=$SLURM_NNODES --ntasks=$SLURM_NNODES --ntasks-per-node=1 --cpus-per-task=1 --overlap")
        # The two below are steps like any other.
        taken=$((taken + 2))
    else
        for each in ${nodes//,/ }; do reach+=("pbs_tmrsh $each"); done
    fi
    # By a step that lasts as long as the job: the scheduler ends what a step leaves behind. It goes after the ranks: who tells
    # a job to end may tell all steps. It serves all GPUs of the node, by their own numbers.
    # shellcheck disable=SC2016,SC2086  # the step's own shell expands the text; what reaches a node is several words
    for each in "${reach[@]}"; do
        $each bash -c 'trap "" TERM USR1; unset CUDA_VISIBLE_DEVICES
            export CUDA_MPS_PIPE_DIRECTORY="$1/pipe" CUDA_MPS_LOG_DIRECTORY="$1/log"
            rm -rf "$1"; mkdir -p "$1/pipe" "$1/log" && exec "$2" -f' mps "$folder" "$daemon" &
        leaving+=("$each bash -c 'echo quit | CUDA_MPS_PIPE_DIRECTORY=$folder/pipe timeout 10 $daemon; rm -rf $folder'")
        leaving+=("kill -KILL $!")
    done
    # The daemon would start its server with the first rank, and refuse others meanwhile.
    # shellcheck disable=SC2016,SC2086
    for each in "${reach[@]}"; do
        $each timeout 60 bash -c 'export CUDA_MPS_PIPE_DIRECTORY="$1/pipe"
            until [[ -e "$1/pipe/control" ]]; do sleep 0.2; done
            echo "start_server -uid $UID" | "$2"
            until server=$(echo get_server_list | "$2") && [[ "$server" == *[0-9]* ]]; do sleep 0.2; done
            while [[ "$(echo "get_server_status $server" | "$2")" == *INITIALIZING* ]]; do sleep 0.2; done
            ' mps "$folder" "$daemon" || started=""
    done
    if [[ "$started" ]]; then
        export CUDA_MPS_PIPE_DIRECTORY="$folder/pipe" CUDA_MPS_LOG_DIRECTORY="$folder/log"
        if [[ "$how" == mpirun && -n "$hosts" ]] && by_open_mpi; then
            launcher+=(-x CUDA_MPS_PIPE_DIRECTORY -x CUDA_MPS_LOG_DIRECTORY)
        fi
        say "MPS runs on $nodes"
    else
        say "MPS did not start on all nodes within 60 s (its log: $folder/log); ranks that share a GPU take turns on it"
    fi
}

# A library that cannot may crash, and launchers' exit codes mislead: only the probe's record counts. It comes before
# start_mps: the server may not outlive such a crash.
probe_gpu_put() {
    local count=${SLURM_NNODES:-1}
    if [[ -n "$hosts" ]]; then count=$(sort -u "$hosts" | wc -l); fi
    [[ " ${submitted[*]-} ${GALA_MPI_ARGS:-} " == *" --delivery"[\ =]"device "* ]] && ((count > 1)) || return 0
    export GALA_MPI_GPU_PUT="$runs/.gpu-put-$number"
    # shellcheck disable=SC2016  # it is expanded at the end
    leaving+=('rm -f "$runs/.gpu-put-$number"')
    { mkdir -p "$runs" && rm -f "$GALA_MPI_GPU_PUT"; } 2> /dev/null || :
    say "trying whether MPI can send from GPU memory; if this probe crashes, the job continues"
    take_a_new_step
    # Ranks end by the doctor's deadline, but a launcher whose ranks have crashed may not.
    timeout -k 10 150 "${launcher[@]}" gala-mpi doctor --probe-gpu-put "$GALA_MPI_GPU_PUT" < /dev/null || :
    if [[ ! -s "$GALA_MPI_GPU_PUT" ]]; then
        unset GALA_MPI_GPU_PUT
        say "the probe has failed: messages to other nodes go through host memory"
    fi
}

on_ranks() {
    local code=0
    take_a_new_step
    "${launcher[@]}" ${around[@]+"${around[@]}"} "$@" || code=$?
    return "$code"
}

# What a later start of this job is to know: steps that were taken, starts in a row that came no further, and that waited;
# and its number, which LSF does not tell. Each start has taken a step, if no more is known. In a line of its own, the last
# segment and the folder of each run that had ended before this job, with | between them. In a third, the steps that those
# starts came no further than.
older="" idle_at="" begins_again=""
read_notes() {
    [[ -z "$notes" ]] || return 0
    notes="$runs/.job-$number" steps=$restarts idle="${GALA_MPI_IDLE:-0}" held="${GALA_MPI_HELD:-0}"
    older="${GALA_MPI_OLDER:-}" idle_at="${GALA_MPI_IDLE_AT:-}"
    if [[ "$restarts" != 0 && -s "$notes" ]]; then
        { read -r steps idle held _ && read -r older && read -r idle_at; } < "$notes" || :
    fi
    leaving+=(drop_notes)
}

write_notes() {
    mkdir -p "$runs" && printf '%s\n' "$steps $idle $held $((restarts + 1))" "$older" "$idle_at" > "$notes" || :
} 2> /dev/null

drop_notes() {
    [[ -z "$begins_again" ]] || return 0
    rm -f "$notes"
    rmdir "$runs" || :
} 2> /dev/null

# MPICH names files in /dev/shm by job and step. A job that was queued again has the number that it had, so its step must be
# another than all before: what killed ranks have left is in nobody's way then.
taken=0
take_a_new_step() {
    [[ "${launcher[0]}" == srun ]] || return 0
    read_notes
    for (( ; taken < steps; ++taken)); do
        srun --mpi=none --nodes=1 --ntasks=1 --cpus-per-task=1 true || :
    done
    steps=$((taken + 1)) taken=$((taken + 1))
    write_notes
}

# Exit code, last segment, steps and state of the run in $out, by its own record; nothing if there is none.
read_run() {
    run_code="" run_segment="" run_steps=0 run_state=""
    read -r run_code run_segment run_steps run_state < <(gala-mpi status "$out" --only code segment steps state 2> /dev/null) || :
    run_steps=${run_steps:-0}
}

# Whether the run has ended, and not by what can go on.
has_ended() { [[ "$run_code" =~ ^(0|3|4)$ ]]; }

tell_run() { gala-mpi status "$out" 2> /dev/null | sed 's/^/job: /' || :; }

# Whether runs may have been begun by this job: when it is queued or submitted again, or in a folder that has its number, as PBS
# and LSF do not say that they begin a job again.
may_be_ours() { [[ "$restarts" != 0 || -n "${GALA_MPI_IDLE:-}" || -z "${GALA_MPI_OUT:-}" ]]; }

# Note which of these folders have a run that ended before this job: with a larger budget it goes on. Only the first start can
# tell.
remembered=""
remember() {
    read_notes
    if [[ -z "$remembered" ]] && ! may_be_ours; then
        for out in "$@"; do
            read_run
            if has_ended; then older+="${older:+|}$run_segment $out"; fi
        done
    fi
    remembered=1
    write_notes
}

train() {
    local given waited code
    out=$1
    shift
    for given in "$@"; do
        if [[ "$given" == --out* || "$given" == --resume* ]]; then
            refuse "$given: set GALA_MPI_OUT to the run's folder instead; a requeued job resumes it automatically"
        fi
    done
    watch_the_limit
    remember "$out"
    read_run
    steps_before=$run_steps
    code=6 waited=0
    while :; do
        if has_ended && may_be_ours && [[ "|$older|" != *"|$run_segment $out|"* ]]; then
            say "$out: has ended already"
            tell_run
            return "$run_code"
        fi
        if [[ -n "$warned$ended" ]]; then
            # To have waited for another job is not to have come no further.
            if [[ "$run_code" == 6 ]]; then code=6; else code=75; fi
            break
        fi
        if [[ "$run_code" != 6 ]]; then
            one_start "$@"
            if [[ "$run_state" == killed ]] && comes_further; then
                say "$out: was killed at $run_steps steps (exit code $code); resuming from its checkpoints"
                steps_before=$run_steps
                wait_for_the_dead
                continue
            fi
            # MPICH may fail by chance: it sends Slurm 4 KB of its memory, and Slurm cuts lines that are longer than it takes.
            if [[ "$run_state" == unstarted ]] && comes_further; then
                say "MPI did not start (exit code $code); retrying"
                wait_for_the_dead
                continue
            fi
            [[ "$code" == 6 ]] || break
        fi
        ((waited < held_s)) || break
        say "another job is still using $out: waiting for it"
        pause 30
        waited=$((waited + 30))
        read_run
        steps_before=$run_steps
    done
    finish "$code"
}

compare() {
    local exchange code worst=0 draw
    folder=$1
    shift
    remember "$folder"/{gossip,allreduce,none}
    for exchange in gossip allreduce none; do
        train "$folder/$exchange" --exchange "$exchange" "$@" && code=0 || code=$?
        if ((code > worst)); then worst=$code; fi
        # 75 or more: it was told to end, or has ended by itself; the others would too.
        if ((code == 2 || code >= 6)); then return "$code"; fi
    done
    draw=(gala-mpi-analysis learning-curves "$folder"/{gossip,allreduce,none} --out "$folder")
    "${draw[@]}" || say "the learning curves could not be plotted: pip install 'gala-mpi[analysis]', then ${draw[*]}"
    return "$worst"
}

read_members() { python -m gala_mpi.text_files < "$GALA_MPI_MEMBERS"; }

# What a member of an array adds to the arguments of all, into `line`: a seed, or its line of a file.
line=""
of_member() {
    local member=$1 text
    shift
    if [[ -n "${GALA_MPI_MEMBERS:-}" ]]; then
        [[ -r "$GALA_MPI_MEMBERS" && ! -d "$GALA_MPI_MEMBERS" ]] ||
            refuse "GALA_MPI_MEMBERS: $GALA_MPI_MEMBERS cannot be read; give the path of a text file"
        # Warnings of a container's runtime must not count as lines: the error is fetched by a call of its own.
        text=$(read_members 2> /dev/null) || refuse "GALA_MPI_MEMBERS: $GALA_MPI_MEMBERS: $(read_members 2>&1 | tail -n 1)"
        line=$(awk -v member="$member" 'NR == member' <<< "$text")
        [[ "$line" =~ ^[[:space:]]*[^[:space:]#] ]] ||
            refuse "GALA_MPI_MEMBERS: $GALA_MPI_MEMBERS has no line $member with arguments; member N runs line N, so" \
                "leave $member out of the array"
    else
        [[ ! " $* " =~ \ --seed[\ =] ]] || refuse "--seed: each member has its own, the number of the member"
        line="--seed $member"
    fi
}

# Each member of an array has a folder and arguments of its own; what it submits again is no member any more, and has them too.
by_variables() {
    local what=$1
    shift
    if [[ -n "$member" ]]; then
        of_member "$member" "${GALA_MPI_ARGS:-}"
        GALA_MPI_ARGS="${GALA_MPI_ARGS:-} $line"
    fi
    export GALA_MPI_ARGS="${GALA_MPI_ARGS:-}"
    words_of "$GALA_MPI_ARGS"
    "$what" "${GALA_MPI_OUT:-$runs/${name%%[[]*}-${job%%[.[]*}}${member:+/$member}" "$@" ${words[@]+"${words[@]}"}
}

# Start the ranks, and wait for them; sets `code`, of `train`, to the run's exit code. It sets `run_state` to "killed" if all
# ranks were killed, and not because the job is to end; to "unstarted" if the MPI library has ended them before they began.
one_start() {
    local before=$run_segment launched=127 said where=(--out "$out") left theirs=""
    if [[ -e "$out/run.json" ]]; then where=(--resume "$out"); fi
    take_a_new_step
    # The launcher itself: signals are for it.
    "${launcher[@]}" ${around[@]+"${around[@]}"} gala-mpi train "${where[@]}" "$@" &
    ranks_pid=$! passed_on=""
    # Told before there was a launcher: it has run nothing yet.
    if [[ -n "$warned$ended" && -z "$passed_on" ]]; then kill -TERM "$ranks_pid" 2> /dev/null || :; fi
    # A signal ends the wait, but not the ranks. 127: the wait before has told it.
    while
        wait "$ranks_pid" && said=0 || said=$?
        [[ "$said" == 127 ]] || launched=$said
        [[ "$said" -gt 128 ]] && kill -0 "$ranks_pid" 2> /dev/null
    do :; done
    ranks_pid=""
    read_run
    # A launcher may end before its ranks do.
    for ((left = 0; left < 60; left += 5)); do
        [[ "$run_code" == 6 && "$run_segment" != "$before" ]] || break
        pause 5
        read_run
    done
    # Whose word counts: that of the run's record, or for want of it the launcher's.
    code=$launched
    if [[ -z "$run_segment" || "$run_segment" == "$before" ]]; then
        # It never began, whatever the launcher says; a line above says why.
        run_state="" theirs=1
        if [[ "$code" == 0 ]]; then code=1; fi
        # No code of ours, or of a shell that finds no command. 1 is a code of ours, but launchers also return it for a dead node.
        # Open MPI's may return it when a node has just come back, too: Slurm may end there what it takes for the last start.
        if ((code > 6 && code != 75 && code != 126 && code != 127)) ||
            { [[ "$code" == 1 ]] && { { by_open_mpi && [[ "$restarts" != 0 ]]; } || ! all_nodes_answer; }; }; then
            run_state=unstarted
        fi
    elif [[ "$run_code" == 75 && -z "$warned$ended" ]] && by_open_mpi; then
        # Only their launcher has told the ranks to end, as Open MPI's does where it has lost a node.
        code=$run_code run_state=killed
    elif [[ "$run_state" != killed || "$launched" -le 6 ]]; then
        code=$run_code
    fi
    # Told, or preempted, before it could begin, or by a signal that it did not survive.
    if [[ "$code" -gt 6 || ("$theirs" && "$code" == 1) ]] && { [[ -n "$warned$ended" ]] || ended_by_slurm; }; then
        code=75 run_state=""
    fi
}

by_open_mpi() { [[ "$library" == *"Open MPI"* && "${launcher[0]}" != srun ]]; }

# Whether the job's nodes do; yes, if there is no way to ask them.
all_nodes_answer() {
    [[ $scheduler == slurm ]] || return 0
    # It is a step like any other.
    taken=$((taken + 1))
    timeout 60 srun --mpi=none --overlap --nodes="${SLURM_NNODES:-1}" --ntasks="${SLURM_NNODES:-1}" --ntasks-per-node=1 \
        --cpus-per-task=1 true > /dev/null 2>&1
}

# A dead node ends this job, and begins it again elsewhere, once the scheduler has found it: new starts must not be used up before.
wait_for_the_dead() {
    if all_nodes_answer && [[ $scheduler == slurm || $((idle + 1)) != "$most_idle" ]]; then return; fi
    say "a node may be dead: waiting for $scheduler to find it, $dead_node_s s at most"
    pause "$dead_node_s"
}

# Launchers pass signals on to the ranks. To a step of srun Slurm has sent its own SIGTERM already. Ranks that do not end,
# since one died while MPI started, say, are ended before the limit.
pass_on() {
    # Another signal would end them at once.
    [[ -n "$ranks_pid" && -z "$passed_on" ]] || return 0
    if [[ -n "$warned" || "${launcher[0]}" != srun ]]; then
        passed_on=1
        kill -"$passed" "$ranks_pid" 2> /dev/null || :
    fi
    if [[ -n "$warned" && -z "$last_resort" ]]; then
        last_resort=1
        later $((warned_s - 30)) kill -TERM "$ranks_pid"
        later $((warned_s - 20)) kill -KILL "$ranks_pid"
    fi
}

# Whether Slurm ends the job, and has told the ranks alone.
ended_by_slurm() {
    [[ $scheduler == slurm ]] || return 1
    ask
    # If Slurm says nothing, its daemon may be starting anew.
    [[ -n "$(fact PreemptTime)" || "$(fact JobState)" != @(RUNNING|) ]]
}

# End the job, if it is to go on later; else the run's exit code.
finish() {
    local code=$1
    if [[ "$code" == 75 ]] && may_go_again 75; then
        held=0
        # To be preempted early is no fault of the job's.
        if [[ -z "$warned" && -n "$(fact PreemptTime)" ]] || comes_further; then go_again; fi
    elif [[ "$code" == 6 ]] && may_go_again 6; then
        idle=0 held=$((held + 1))
        if ((held < most_held)); then go_again; else say "another job has been using $out for $held starts of this one"; fi
    else
        # The next start, or the next run of this one, begins to count anew.
        if ((run_steps > steps_before)) || has_ended; then idle=0 held=0; fi
        write_notes
        # Slurm may have queued the job by itself.
        if [[ $scheduler == slurm && "$(fact Restarts)" != @($restarts|) ]]; then begins_again=1; fi
    fi
    tell_run
    return "$code"
}

# Whether starts still get somewhere: a run that is killed or told again and again before its next checkpoint does not.
comes_further() {
    # A start that the scheduler has ended may have come further without a note of it.
    if ((steps_before > ${idle_at:-$steps_before})); then idle=0; fi
    idle_at=$run_steps
    if ((run_steps > steps_before)); then idle=0; else idle=$((idle + 1)); fi
    ((idle >= most_idle)) || return 0
    say "the last $idle starts made no progress beyond $run_steps steps: giving up; see their output above"
    return 1
}

# Whether the job was told of its limit, preempted, or waits for another; not if a user has cancelled it, nor if it begins
# again already.
may_go_again() {
    local state
    if [[ $scheduler != slurm ]]; then
        [[ -z "$ended" && (-n "$warned" || "$1" == 6) ]]
        return
    fi
    ask
    state=$(fact JobState)
    # Slurm does not answer: who was told of the limit tries.
    if [[ -z "$state" ]]; then
        [[ -n "$warned" && -z "$ended" ]]
        return
    fi
    [[ "$(fact Restarts)" == "$restarts" ]] || return 1
    # In its time of grace a job that is preempted still runs, and only its ranks have been told. After that it is over where
    # Slurm does not queue it again by itself (PreemptMode=CANCEL).
    if [[ "$state" != CANCELLED && -n "$(fact PreemptTime)" ]]; then return 0; fi
    [[ -n "$warned" || ("$1" == 6 && -z "$ended") ]] && [[ "$state" == RUNNING || "$(fact Reason)" == TimeLimit ]]
}

# Ends the job; returns if it cannot go on later.
go_again() {
    local tries said="" silent=0 still=(incomplete)
    write_notes
    case "$again-$scheduler" in
        no-*) ;;
        auto-slurm)
            say "resumes later: requeued. Slurm calls that CANCELLED ... DUE TO JOB REQUEUE"
            # It ends this script by SIGTERM.
            trap '' TERM
            begins_again=1
            # A job that is in the queue again can reach its nodes no more.
            leave
            # A user may cancel the job at this moment: Slurm is to queue it only if it still runs, or its limit has ended it.
            if [[ "$(fact Reason)" == TimeLimit || "$(fact JobState)" != @(RUNNING|) ]]; then still=(); fi
            # As long as Slurm's daemon is not there this job has little else to do.
            for ((tries = 0; tries < 5 || (tries < 60 && silent); ++tries)); do
                said=$(scontrol requeue ${still[@]+"${still[@]}"} "$job" 2>&1) && exit 75
                # Slurm has done so.
                if [[ "$said" == *pending* ]]; then exit 75; fi
                silent=0
                if [[ "$said" == *@(contact|"timed out")* ]]; then silent=1; fi
                pause 2
            done
            begins_again=""
            say "could not be requeued (${said:-no reason was given}); set GALA_MPI_AGAIN=resubmit"
            ;;
        auto-lsf)
            begins_again=1
            say "resumes later: LSF requeues it on exit code $lsf_again (#BSUB -Q)"
            exit "$lsf_again"
            ;;
        *)
            say "resumes later: resubmitting"
            if resubmit; then exit 75; fi
            say "could not be resubmitted"
            ;;
    esac
    say "to resume, submit it again with GALA_MPI_OUT=${folder:-$out}${array:+ and --array=$SLURM_ARRAY_TASK_ID}"
}

# Submit the job again, with the environment of this one. What sbatch was given in place of the script's own header is given
# again as far as it is here. PBS and LSF run a copy of the script, $0, with its header: that is submitted.
resubmit() {
    local options=() field value script
    # An array has a folder for all of its members.
    export GALA_MPI_OUT="${folder:-$out}" GALA_MPI_IDLE="$idle" GALA_MPI_HELD="$held" GALA_MPI_OLDER="$older"
    export GALA_MPI_IDLE_AT="$idle_at"
    case "$scheduler" in
        slurm)
            ask
            for field in Account Partition QOS TimeLimit:time NumNodes:nodes NumTasks:ntasks CPUs/Task:cpus-per-task; do
                value=$(fact "${field%%:*}")
                # A number of nodes may be a span.
                if [[ $field == NumNodes* ]]; then value=${value%%-*}; fi
                field=${field##*:}
                if [[ -n "$value" ]]; then options+=("--${field,,}=$value"); fi
            done
            if [[ -n "${SLURM_NTASKS_PER_NODE:-}" ]]; then options+=(--ntasks-per-node="$SLURM_NTASKS_PER_NODE"); fi
            # Slurm tells the script with its arguments.
            script=$(sed -n 's/^ *Command=//p' <<< "$about_job")
            script=${script%" ${submitted[*]-}"}
            if [[ -n "$array" ]]; then options+=(--array="$SLURM_ARRAY_TASK_ID"); fi
            # This job's own variables would count as options of the next one.
            (
                for field in "${!SLURM_@}"; do [[ "$field" == SLURM_CONF ]] || unset "$field"; done
                # The script's header may say NONE.
                sbatch --export=ALL "${options[@]}" --job-name="$name" --dependency="afterany:$job" \
                    "$script" ${submitted[@]+"${submitted[@]}"}
            )
            ;;
        pbs) pbs_submit "$0" ;;
        lsf) bsub < "$0" ;;
    esac
}

# Refuse a time limit that leaves no time to train. PBS warns of none: there this job tells itself.
watch_the_limit() {
    local limit="" days limit_s
    case "$scheduler" in
        slurm)
            ask
            limit=$(fact TimeLimit)
            ;;
        pbs) limit=$(qstat -f "$job" 2> /dev/null | sed -n 's/^ *Resource_List.walltime = //p') || : ;;
        lsf) return 0 ;;
    esac
    if ! [[ "$limit" =~ ^([0-9]+-)?([0-9]+):([0-9]+):([0-9]+)$ ]]; then
        if [[ $scheduler == pbs ]]; then say "qstat reports no walltime: this job cannot checkpoint and resubmit before its limit"; fi
        return 0
    fi
    days=${BASH_REMATCH[1]%-}
    limit_s=$((10#${days:-0} * 86400 + 10#${BASH_REMATCH[2]} * 3600 + 10#${BASH_REMATCH[3]} * 60 + 10#${BASH_REMATCH[4]}))
    if ((limit_s < 2 * warned_s)); then
        refuse "time limit: $limit is too short; request at least $((2 * warned_s / 60)) minutes, as training stops" \
            "$warned_s s before the limit"
    fi
    if [[ $scheduler == pbs && -z "$timer" ]]; then
        timer=1
        later $((limit_s - warned_s - SECONDS)) kill -USR1 $$
    fi
}

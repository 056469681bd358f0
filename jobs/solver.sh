# shellcheck shell=bash disable=SC2034,SC2154  # variables are shared with job.sh
# Train beside an MPI solver. Read it after `begin`.
#
#   train_with_solver OUT LEARNERS [ARGUMENT] -- SOLVER [ARGUMENT]
#
# Not a colon, as for mpirun: sbatch would take that for a heterogeneous job, even behind the script's name.

train_with_solver() {
    local run=$1 learners=$2 options=()
    shift 2
    while (($#)) && [[ "$1" != -- ]]; do
        options+=("$1")
        shift
    done
    (($# > 1)) || refuse "the solver's command is missing; end the arguments with -- ./solver (sbatch keeps a colon for itself)"
    shift
    [[ -x "$(type -P -- "$1")" ]] || refuse "$1: the solver is not an executable file; give its path, such as ./solver"
    if [[ ! "$learners" =~ ^[1-9][0-9]{0,6}$ ]] || ((2 * learners > ranks)); then
        refuse "GALA_MPI_LEARNERS: $learners; expected 1 to half of the job's $ranks tasks, as each needs a rank of the solver"
    fi
    end_with_any_rank
    around=(bash "$here/roles.sh" "$learners" $((ranks / learners)) $# "$@")
    say "$learners ranks of gala-mpi and $((ranks - learners)) of $1, started by: ${launcher[*]}"
    train "$run" ${options[@]+"${options[@]}"}
}

# MPI cannot replace a rank of the solver, and the others would wait for it. So the launcher is to end all, and `train` starts
# them again from the last checkpoint.
end_with_any_rank() {
    local word kept=()
    for word in "${launcher[@]}"; do
        case "$word" in
            --enable-recovery | -disable-auto-cleanup) ;;
            --kill-on-bad-exit=0) kept+=(--kill-on-bad-exit=1) ;;
            *) kept+=("$word") ;;
        esac
    done
    launcher=("${kept[@]}") ends_all=1
}

#!/usr/bin/env bash
# Let Ctrl-C, SIGTERM, SIGUSR1 or a closed terminal end a run in order, with checkpoints:
#
#   bash jobs/interruptible.sh mpirun -n 32 gala-mpi train --env PongNoFrameskip-v4
#
# Open MPI's mpirun, when it is told to end, kills the ranks a quarter of a second later; MPICH's ends at once when its
# terminal is closed, and the ranks with it. Both pass SIGUSR1 on and keep running, so this script sends that. A
# second signal, over a second later, ends the launcher at once.
#
# Output that cannot be written does not end the job either (output.sh).
set -uo pipefail
# shellcheck source=jobs/output.sh
source "$(dirname "$0")/output.sh"
program=$(command -v "${1:-}")
if [[ "$(head -c 2 "$program" 2> /dev/null)" == "#!" ]] && grep -q I_MPI_MPIRUN "$program"; then
    echo "$1: Intel's mpirun does not forward signals; use mpiexec.hydra" >&2
    exit 2
fi
# A process group of its own for the launcher, and for what passes its output on: the terminal's Ctrl-C comes to this
# script alone.
set -m
launcher="" told=""

# shellcheck disable=SC2329  # it is called by the traps
tell() {
    local now
    now=$(date +%s%N)
    if [[ -z "$told" ]]; then
        told=$now
        [[ -z "$launcher" ]] || kill -USR1 "$launcher" 2> /dev/null
    elif ((now - told > 1000000000)); then
        kill -TERM "$launcher" 2> /dev/null
    fi
}
trap tell INT TERM USR1 HUP

keep_output
"$@" < /dev/null &
launcher=$!
# A signal has come before the launcher started, so there is nothing to checkpoint.
[[ -z "$told" ]] || kill -TERM "$launcher" 2> /dev/null
# A signal ends a wait, but not the launcher.
while
    wait "$launcher"
    code=$?
    [[ "$code" -gt 128 ]] && kill -0 "$launcher" 2> /dev/null
do :; done
# The launcher may have ended between `wait` and `kill`. 127 means that the first wait has returned its code.
wait "$launcher" && ended=0 || ended=$?
[[ "$ended" == 127 ]] || code=$ended
end_output
exit "$code"

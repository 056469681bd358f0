#!/usr/bin/env bash
# Runs all that needs a GPU within 11 and a half minutes, the most important first:
#
#     bash benchmarks/speed/gpu.sh [--out FOLDER] [--minutes 11.5] [--only STEP,STEP] [--dry-run]
#
#     tests.json      the tests that need a GPU
#     agents.json     1 to 16 agents that share it beside one agent and the simulators alone, without and with MPS
#     exchange.json   what an exchange costs, beside host memory and NCCL
#     groups.json     some of these agents with simulators that step in two groups
#     profile.json    where the time of an update goes
#     learning.json   what 32 ranks learn of Pong in the time that is left
#
# Each file is there as soon as its step has a result; `log` has what the steps said. Run it in the environment that has
# gala-mpi with its extra `test`, and an MPI library; GALA_MPI_SECOND_ENV names one that has another library, for the tests
# (by default .venv-openmpi, if it is there).
# All but the learning takes at most 10 minutes. --only runs some steps, by the names of their files: where no command may take
# that long, give it a part of them at a time. If parameters cannot go from GPU to GPU, which a short run tries after the tests,
# all other steps do without (--delivery auto). --dry-run tries all steps on a CPU, with tiny sizes.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
out=gpu-results minutes=11.5 only="" dry=()
steps=tests,agents,exchange,groups,profile,learning
while (($#)); do
    case $1 in
        --out) out=${2:?--out: expected a folder} && shift 2 ;;
        --minutes) minutes=${2:?--minutes: expected a number} && shift 2 ;;
        --only) only=,${2:?--only: expected steps}, && shift 2 ;;
        --dry-run) dry=(--dry-run) && shift ;;
        --help) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" && exit ;;
        *) echo "gpu.sh: error: $1: expected --out FOLDER, --minutes NUMBER, --only STEP,STEP or --dry-run" >&2 && exit 2 ;;
    esac
done
[[ $minutes =~ ^[0-9]+(\.[0-9]+)?$ ]] || { echo "gpu.sh: error: --minutes: $minutes: expected a number" >&2; exit 2; }
for name in ${only//,/ }; do
    [[ ,$steps, == *,"$name",* ]] || { echo "gpu.sh: error: --only: $name: expected some of $steps" >&2; exit 2; }
done
python=$(command -v python || command -v python3)
mpirun=$(dirname "$python")/mpirun
[[ -x $mpirun ]] || mpirun=$(command -v mpirun) || { echo "gpu.sh: error: no mpirun beside Python or on the PATH" >&2; exit 2; }
if ((!${#dry[@]})) && ! "$python" -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'; then
    echo "gpu.sh: error: torch can use no GPU here (--dry-run needs none)" >&2
    exit 2
fi
# What MPICH's launcher does, and Open MPI's only if it is told: as root, with more ranks than cores, and binding none.
export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
export PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe PRTE_MCA_hwloc_default_binding_policy=none
export OMPI_MCA_rmaps_base_oversubscribe=1 OMPI_MCA_hwloc_base_binding_policy=none
# The tests read runs by the analysis, installed or not.
export PYTHONPATH="$PWD/analysis${PYTHONPATH:+:$PYTHONPATH}"
mkdir -p "$out" && out=$(cd "$out" && pwd) || exit
end=$(awk -v minutes="$minutes" -v now="$SECONDS" 'BEGIN {print int(now + 60 * minutes)}')
failed=()

# step NAME LEAST MOST COMMAND: for so many seconds at most, and never beyond the end; not at all if fewer than LEAST are
# left, or if others are asked for.
step() {
    local name=$1 least=$2 limit=$3 left=$((end - SECONDS)) pid code=0
    shift 3
    [[ -z $only || $only == *,"$name",* || $name == way ]] || return 0
    # On a CPU the limits are of no use.
    ((!${#dry[@]} && limit < left)) || limit=$left
    if ((left < least)); then
        echo "== $name: no time left" | tee -a "$out/log"
        failed+=("$name")
        return 1
    fi
    echo "== $name, at most $limit s" | tee -a "$out/log"
    # No pipe: what is left behind would keep it open.
    STEP_OF=$$ timeout --kill-after=15 "$limit" "$@" > >(tee -a "$out/log") 2>&1 || code=$?
    ((!code)) || failed+=("$name")
    # Ranks of a step that was cut short, which may be in sessions of their own, would work on the GPU during the next.
    grep -lszx "STEP_OF=$$" /proc/[0-9]*/environ | while IFS=/ read -r _ _ pid _; do kill -KILL "$pid" 2> /dev/null; done
    return "$code"
}

if ((${#dry[@]})); then
    all=(2) alone=(32) grouped=(2) profiled=(1) seconds=3 sizes=(--parameters 1000 --rounds 5) ranks=2
    learns=(--env CartPole-v1 --device cpu) learning_s=600 budget=4096 stand_in=(tests/support/programs/on_device.py)
else
    all=(16 8 4 2 1) alone=(256 128 64 32) grouped=(16 1) profiled=(1 8) seconds=7 sizes=() ranks=32
    learns=(--env ALE/Pong-v5 --simulators 16 --device cuda) budget=1_000_000_000 stand_in=()
fi
run=$(mktemp -d)
trap 'rm -rf "$run"' EXIT
# All but the learning have 10 minutes between them. A run of agents takes some 16 s; 256 simulators take 24 s more to start.
second=${GALA_MPI_SECOND_ENV:-$PWD/.venv-openmpi}
[[ -e $second/bin/python ]] || { second=none && echo "one MPI library: GALA_MPI_SECOND_ENV names no other" | tee -a "$out/log"; }
GALA_MPI_SECOND_ENV=$second GALA_MPI_PATIENCE=0.5 \
    step tests 20 130 "$python" benchmarks/speed/gpu_tests.py --out "$out/tests.json" tests/train/test_gpu.py
delivery=device
step way 20 30 "$mpirun" -n 2 "$python" -m gala_mpi "${learns[@]}" --time-limit-s 3 --simulators 4 --delivery device \
    --preset gala-atari --total-steps 1_000_000_000 --out "$run/way" && "$python" - "$run/way/rank-00000.h5" << 'PYTHON' || delivery=auto
import sys
import h5py
with h5py.File(sys.argv[1], "r", locking=False) as file:
    sys.exit('"device"' not in file.attrs["delivery"])
PYTHON
echo "== parameters go by --delivery $delivery" | tee -a "$out/log"
agents=("$python" benchmarks/speed/device.py --seconds "$seconds" --delivery "$delivery" "${dry[@]}")
step agents 20 290 "${agents[@]}" --agents "${all[@]}" --alone "${alone[@]}" --out "$out/agents.json"
step exchange 20 35 "$mpirun" -n 2 "$python" "${stand_in[@]}" benchmarks/speed/device_exchange.py "${sizes[@]}" "${dry[@]}" \
    --out "$out/exchange.json"
agents+=(--no-emulators --alone)
step groups 20 70 "${agents[@]}" --agents "${grouped[@]}" --groups 2 --out "$out/groups.json"
step profile 20 45 "${agents[@]}" --agents "${profiled[@]}" --no-mps --profile --out "$out/profile.json"
note() { "$python" benchmarks/speed/returns.py "$run/run" --out "$out/learning.json"; }
# What it has learned so far is there if the machine is taken back.
while sleep 30 && kill -0 $$; do [[ ! -d $run/run ]] || note; done > /dev/null 2>&1 &
noting=$!
# Ranks take a while to start and to end.
: "${learning_s:=$((end - SECONDS - 45))}"
step learning 65 $((learning_s + 45)) "$mpirun" -n "$ranks" "$python" -m gala_mpi "${learns[@]}" \
    --time-limit-s "$learning_s" --delivery "$delivery" --total-steps "$budget" --out "$run/run"
kill "$noting" 2> /dev/null
[[ ! -d $run/run ]] || note || failed+=(learning.json)
echo "results in $out${failed[*]:+; failed or cut short: ${failed[*]}}"
((!${#failed[@]}))

#!/usr/bin/env bash
# An environment for a library that the benchmarks compare with: sbx, rltools, or plants for all that
# the learning suite's list `plants` needs. It borrows torch and Gymnasium from the environment of gala-mpi:
#
#   bash benchmarks/speed/peers/setup.sh sbx .venv    makes .venv-sbx
set -euo pipefail
[[ $# == 2 ]] || { sed -n '2,5s/^# \{0,1\}//p' "$0" >&2; exit 2; }
peer=$1 other=$2 folder=$(dirname "$0")/../../../.venv-$1
[[ $peer =~ ^(sbx|rltools|plants)$ ]] || {
    echo "$0: unknown library '$peer'; choose sbx, rltools or plants" >&2
    exit 2
}
libraries() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
install() { "$folder/bin/python" -m pip install --quiet --disable-pip-version-check --no-warn-conflicts "$@"; }

"$(readlink -f "$other/bin/python")" -m venv "$folder"
libraries "$other" > "$(libraries "$folder")/borrowed.pth"
if [[ $peer == sbx ]]; then
    install sbx-rl==0.28.0
elif [[ $peer == plants ]]; then
    install sbx-rl==0.28.0 casadi diffrax do-mpc equinox hydra-core imageio matplotlib tensorboard termcolor tqdm
    # These pin old versions of NumPy, Gymnasium and Hydra, or ask for notebooks.
    install --no-deps pcgym==0.1.8 gym-electric-motor==3.0.3 controlgym==1.0.0 mbrl==0.2.0
else
    install 'rltools[mkl]==2.2.1'
fi

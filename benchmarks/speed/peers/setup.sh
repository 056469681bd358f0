#!/usr/bin/env bash
# An environment for a library that the benchmarks compare with: sample-factory, cleanrl, sbx or rltools. It borrows torch
# and Gymnasium from the environment of gala-mpi, where the library can use them:
#
#   bash benchmarks/speed/peers/setup.sh sample-factory .venv    makes .venv-sample-factory
#   bash benchmarks/speed/peers/setup.sh cleanrl .venv           makes .venv-cleanrl
set -euo pipefail
[[ $# == 2 ]] || { sed -n '2,6s/^# \{0,1\}//p' "$0" >&2; exit 2; }
peer=$1 other=$2 folder=$(dirname "$0")/../../../.venv-$1
[[ $peer =~ ^(sample-factory|cleanrl|sbx|rltools)$ ]] || {
    echo "$0: unknown library '$peer'; choose sample-factory, cleanrl, sbx or rltools" >&2
    exit 2
}
libraries() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
install() { "$folder/bin/python" -m pip install --quiet --disable-pip-version-check --no-warn-conflicts "$@"; }

"$(readlink -f "$other/bin/python")" -m venv "$folder"
libraries "$other" > "$(libraries "$folder")/borrowed.pth"
# Sample Factory and CleanRL use EnvPool through the interface of Gym, which EnvPool 0.8.4 still has.
common=(envpool==0.8.4 numpy==1.26.4 gymnasium==0.29.1 tensorboard)
if [[ $peer == sbx ]]; then
    install sbx-rl==0.28.0
elif [[ $peer == rltools ]]; then
    install 'rltools[mkl]==2.2.1'
elif [[ $peer == sample-factory ]]; then
    install "${common[@]}" gym==0.26.2 shimmy==1.3.0 sample-factory==2.1.1
else
    install "${common[@]}" gym==0.23.1
    # It asks for a Python below 3.11, and for packages that its PPO with EnvPool does not import.
    install --no-deps --ignore-requires-python cleanrl==1.2.0
fi

"""CleanRL's PPO with EnvPool, as it is installed. It runs in the environment that setup.sh makes, until it is ended."""

from __future__ import annotations

import runpy
import sys

from protocol import arguments

if __name__ == "__main__":
    args = arguments(__doc__)
    sys.argv[1:] = [
        f"--env-id={args.game.removeprefix('ALE/')}",
        f"--num-envs={args.simulators}",
        f"--num-steps={args.rollout}",
        f"--update-epochs={args.epochs}",
        f"--num-minibatches={args.minibatches}",
        "--cuda=false",
    ]
    runpy.run_module("cleanrl.ppo_atari_envpool", run_name="__main__")

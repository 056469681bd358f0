"""Sample Factory's asynchronous PPO with EnvPool, with the settings of its own example for Atari.

It runs in the environment that setup.sh makes, until it is ended. One worker steps all simulators in EnvPool's threads.
"""

from __future__ import annotations

import os

from protocol import arguments, updated
from sample_factory.algo.runners.runner import AlgoObserver
from sample_factory.train import make_runner
from sf_examples.envpool.atari.train_envpool_atari import parse_atari_args, register_atari_components


class Watch(AlgoObserver):
    """Tells of each update."""

    def on_training_step(self, runner: object, training_iteration_since_resume: int) -> None:
        """The learner has been through all epochs of a batch."""
        updated()


if __name__ == "__main__":
    args = arguments(__doc__)
    options = [
        f"--env=atari_{args.game.removeprefix('ALE/').removesuffix('-v5').lower()}",
        f"--env_agents={args.simulators}",
        f"--rollout={args.rollout}",
        f"--num_epochs={args.epochs}",
        f"--num_batches_per_epoch={args.minibatches}",
        f"--batch_size={args.simulators * args.rollout // args.minibatches}",
        f"--train_dir={os.curdir}",
        "--num_workers=1",
        "--device=cpu",
        # It would give the worker cores of its own, and leave the learner none.
        "--set_workers_cpu_affinity=False",
    ]
    register_atari_components()
    _, runner = make_runner(parse_atari_args(options))
    runner.register_observer(Watch())
    runner.init()
    runner.run()

"""The episodes of an evaluation during training, in whichever process plays them. Local; no MPI."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextlib import AbstractContextManager

from gala_mpi.config import TrainConfig
from gala_mpi.envs.conditions import in_condition
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import Layout, adopt
from gala_mpi.envs.making import MakeEnv, make_one
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.gossip.moments import NONE
from gala_mpi.inference.deployed import deployed
from gala_mpi.inference.episodes import PlayedEpisode, Rules, laid_out, longest_episode, rounds
from gala_mpi.inference.fresh_simulators import FreshSimulators
from gala_mpi.inference.parameters import Learned
from gala_mpi.inference.policy import make_again
from gala_mpi.storage.checkpoint import MOMENTS, PARAMETERS, Tensors
from gala_mpi.user_code import PROGRESS, SimulatorError


def learned_in(tensors: Tensors) -> Learned:
    """The policy among the tensors of a checkpoint."""
    named = {name.removeprefix(PARAMETERS): one for name, one in tensors.items() if name.startswith(PARAMETERS)}
    return Learned("the policy", 0, named, tensors.get(MOMENTS, NONE))


class Arena:
    """Plays the episodes of `gala-mpi eval --seed SEED --episodes N`. Raises ConfigError if it cannot be made.

    Evaluations are compared with each other for the best checkpoint, so each gets new simulators. They play the
    episodes in each condition of training.
    """

    def __init__(self, config: TrainConfig, site: Site, layout: Layout, make: MakeEnv = make_one) -> None:
        self._config = config
        self._evaluations = 0
        environment = config.environment
        kind = kind_of(environment)
        played = laid_out(environment, config.run.eval_episodes, kind.evaluation_simulators)
        trained = kind.training_conditions()
        # Simulators on several ranks are made only at the start, so they stay in the first condition.
        others = [] if kind.calls_mpi else trained[1:]
        self._settings = [played, *(in_condition(played, one) for one in others)]
        self._rounds = rounds(config.run.eval_episodes, played.simulators)
        try:
            self.simulators = FreshSimulators(
                played,
                max(played.workers, 1),
                make,
                stream=(config.run.seed, 0),
                site=site,
                # The other ranks of such a simulator make their parts only at the start.
                kept=kind.calls_mpi,
                own_process=environment.simulators == 1,
            )
        except UsageError as error:
            raise ConfigError.because("eval_every", f"its simulators cannot be made ({error})") from error
        first = self.simulators.current
        self._rules = Rules(config.run.seed, config.run.eval_greedy, longest_episode(played, first))
        adopt(first, played, layout, "training")
        # The simulators of training give the warnings on spaces.
        first.checks.skip_bounds()

    def play(self, tensors: Tensors, before_step: Callable[[], None]) -> list[PlayedEpisode]:
        """All episodes, by the policy in the tensors of a checkpoint. Raises SimulatorError."""

        def around_step(steps: int) -> AbstractContextManager[None]:
            PROGRESS.calls += 1
            before_step()
            return contextlib.nullcontext()

        self._renew()
        if self._evaluations == 1 and self.simulators.can_replay:
            self.simulators.check_replay(around_step)
            self._renew()
        self._evaluations += 1
        current = self.simulators.current
        policy = make_again(self._config, current.observations, current.actions, learned_in(tensors))
        player = deployed(self._config.environment, policy, current, greedy=self._rules.greedy)
        episodes = []
        for number in range(len(self._settings)):
            if number:
                self._renew(number)
            for block, places in self._rounds:
                episodes += self.simulators.play(player, self._rules, block, places, around_step)
        return episodes

    def _renew(self, condition: int = 0) -> None:
        try:
            self.simulators.renew(self._settings[condition])
        except UsageError as error:
            raise SimulatorError(f"--eval-every: its simulators cannot be made again ({error})") from error

    def close(self) -> None:
        """Free the simulators."""
        self.simulators.close()

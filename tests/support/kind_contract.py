"""What every kind of simulator must do. It is a function, as the ranks beside an MPI solver call it too."""

import pickle
from contextlib import closing

import numpy as np

from gala_mpi.envs.instance import SimulatorPlacement
from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.making import check_environment, make_simulators


def check_contract(config, kind_name, folder):
    """Check the kind that the settings name. Their episodes must be short."""
    kind = pickle.loads(pickle.dumps(find_kind(config)))
    assert type(kind).__name__ == kind_name
    check_environment(config)
    assert "env" not in kind.derive_settings(config.env)
    assert training_conditions(kind) and all(isinstance(text, str) for text in kind.warnings())
    stored = kind.stored_in(folder)
    stored.write()
    assert not stored.check_resume() and not stored.describe_changes(config)
    for condition in training_conditions(kind):
        kind.check_condition(condition)
        assert stored.had_condition(condition, config)
    info = kind.describe()
    assert info.longest_episode and info.rules
    assert bool(info.no_worker_reason) >= kind.traits.calls_mpi
    first = run_episodes(config, info.longest_episode, folder)
    np.testing.assert_array_equal(run_episodes(config, info.longest_episode, folder), first)


def run_episodes(config, longest, folder):
    """Step until each simulator has ended two episodes, check every step, and return all rewards."""
    with closing(make_simulators(config, 1, site=SimulatorPlacement(root=folder))) as simulators:
        shape = (simulators.count, *simulators.observations.shape)
        assert simulators.reset(3).shape == shape
        actions = np.zeros(
            (simulators.count, simulators.actions.count), np.int64 if simulators.actions.choices else np.float32
        )
        returns = np.zeros((config.simulators, simulators.agents))
        lengths = np.zeros(config.simulators, int)
        ended = np.zeros(config.simulators, int)
        rewards = []
        # A vector that resets late takes a step more for each episode.
        for _ in range(2 * longest + 1):
            step = simulators.step(actions)
            assert step.observations.shape == shape and step.observations.dtype == simulators.observations.dtype
            assert step.rewards.dtype == np.float32 and not (step.terminated & step.truncated).any()
            assert len(() if step.final_observations is None else step.final_observations) == step.truncated.sum()
            rewards.append(step.rewards)
            returns += step.raw_rewards.reshape(returns.shape)
            lengths += step.valid.reshape(returns.shape).any(1)
            for episode in step.episodes:
                number = episode.env_index
                assert episode.length == lengths[number] <= longest and not episode.broken
                np.testing.assert_allclose(episode.episode_return, returns[number].mean())
                returns[number] = lengths[number] = 0
                ended[number] += 1
        assert (ended >= 2).all()
    return rewards

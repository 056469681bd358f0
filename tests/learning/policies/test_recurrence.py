"""Whole updates of a policy that remembers its games: the parameters are those of a plain loop, by A2C and by PPO."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium.vector import AutoresetMode
from learners import Remembering, every_edge, make_learner, note_minibatches, update
from policies import policy_for
from scripted_episodes import MODES
from torch.distributions import Categorical

from gala_mpi.envs.simulators import Step
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.settings import LearnerConfig

STEPS, COUNT, SIZE, RATE = 7, 3, 8, 1e-2
CONFIG = LearnerConfig(
    gamma=0.9, gae_lambda=0.8, optimiser="adam", epochs=3, minibatches=2, clip_range=0.02, learning_rate_warmup=0
)
# What an LSTM remembers of n games: two tensors (n, SIZE).
Memory = tuple[torch.Tensor, ...]


@pytest.mark.extended
@MODES
@pytest.mark.parametrize("algorithm", ["a2c", "ppo"])
def test_updates_give_the_parameters_of_a_plain_loop(algorithm: Any, mode: AutoresetMode) -> None:
    """Games of 2, 3 and 5 steps end within rollouts, and go on from one to the next; a lost life ends none."""
    torch.set_num_threads(1)
    config = dataclasses.replace(CONFIG, algorithm=algorithm, rollout_steps=STEPS)
    simulators = every_edge(mode=mode)
    tape, spaces = Remembering(simulators), (simulators.observations.space, simulators.actions.space)
    policy, plain = (
        policy_for(*spaces, torch.Generator().manual_seed(4), hidden=(16,), core="lstm", core_size=SIZE)
        for _ in range(2)
    )
    learner = make_learner(tape, policy, config, RATE, generator=torch.Generator().manual_seed(5))
    optimizer = torch.optim.Adam(plain.parameters(), lr=RATE, eps=CONFIG.adam_epsilon)
    memory: Memory = (torch.zeros(COUNT, SIZE), torch.zeros(COUNT, SIZE))
    drawn = note_minibatches(learner) if algorithm == "ppo" else [torch.arange(STEPS * COUNT)]
    for _ in range(10):
        if algorithm == "ppo":
            drawn.clear()
        update(learner)
        # Each row is learned from once, or once an epoch.
        times = torch.cat(drawn).bincount(minlength=STEPS * COUNT)
        assert (times == (CONFIG.epochs if algorithm == "ppo" else 1)).all()
        memory = plain_update(plain, optimizer, algorithm, tape, memory, drawn)
        for name, expected in plain.state_dict().items():
            torch.testing.assert_close(policy.state_dict()[name], expected, rtol=0, atol=1e-5)


def play(policy: Policy, observations: torch.Tensor, memory: Memory) -> tuple[torch.Tensor, torch.Tensor, list[Memory]]:
    """Logits (T, n, 3), values (T, n) and what is remembered after each step, from what was before the first."""
    outputs, memories = [], []
    for shown in observations:
        # An observation tells its step. With step 0 a game begins, which knows nothing of the one before.
        memory = tuple(part * (shown[:, 1:] > 0) for part in memory)
        memory = policy.core.cell(policy.body(shown), memory)
        outputs.append(policy.heads[0](memory[0]))
        memories.append(memory)
    return torch.stack(outputs)[..., :3], torch.stack(outputs)[..., 3], memories


def advantages_of(policy: Policy, steps: list[Step], values: torch.Tensor, memories: list[Memory]) -> torch.Tensor:
    """Generalised advantage estimation (T, N). A game that is cut goes on from the value of what it showed last."""
    found, advantage = [], torch.zeros(COUNT)
    for t, step in reversed(list(enumerate(steps))):
        rewards, over, cut = map(torch.from_numpy, (step.rewards, step.terminated, step.truncated))
        after = values[t + 1].clone()
        if cut.any():
            last = torch.from_numpy(step.final_observations)
            after[cut] = play(policy, last[None], tuple(part[cut] for part in memories[t]))[1][0]
        error = rewards + CONFIG.gamma * after * ~over - values[t]
        advantage = error + CONFIG.gamma * CONFIG.gae_lambda * advantage * ~(over | cut)
        found.insert(0, advantage)
    return torch.stack(found)


def plain_update(
    policy: Policy,
    optimizer: torch.optim.Optimizer,
    algorithm: str,
    tape: Remembering,
    memory: Memory,
    drawn: list[torch.Tensor],
) -> Memory:
    """As in a textbook, with one step for each of the `drawn` rows; what is remembered when the next rollout begins."""
    observations = torch.from_numpy(np.stack(tape.shown[-STEPS - 1 :]))
    actions, steps = torch.from_numpy(np.concatenate(tape.taken[-STEPS:])), tape.steps[-STEPS:]
    valid = torch.from_numpy(np.concatenate([step.valid for step in steps]))
    with torch.no_grad():
        logits, values, memories = play(policy, observations, memory)
        old = Categorical(logits=logits[:-1].flatten(0, 1)).log_prob(actions)
        advantages = advantages_of(policy, steps, values, memories).flatten()
        returns = advantages + values[:-1].flatten()
    for rows in drawn:
        weight = valid[rows].float().mean() / valid.float().mean()
        rows = rows[valid[rows]]
        logits, values, _ = play(policy, observations[:-1], memory)
        distribution, gains = Categorical(logits=logits.flatten(0, 1)[rows]), advantages[rows]
        log_probs = distribution.log_prob(actions[rows])
        if algorithm == "a2c":
            gains = gains * log_probs
        else:
            gains = (gains - gains.mean()) / gains.std(unbiased=False)
            ratio = (log_probs - old[rows]).exp()
            gains = torch.min(gains * ratio, gains * ratio.clamp(1 - CONFIG.clip_range, 1 + CONFIG.clip_range))
        value_loss = (returns[rows] - values.flatten()[rows]).square().mean()
        loss = CONFIG.value_weight * value_loss - gains.mean() - CONFIG.entropy_weight * distribution.entropy().mean()
        optimizer.zero_grad()
        (weight * loss).backward()
        torch.nn.utils.clip_grad_norm_(policy.parameters(), CONFIG.max_grad_norm)
        optimizer.step()
    return memories[STEPS - 1]

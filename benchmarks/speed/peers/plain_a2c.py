"""A2C in plain torch on ALE's own vector of emulators: what a good engineer would write in a day.

Convolutions have their channels last. The rollout keeps its graph, so the loss needs no second forward pass.
"""

from __future__ import annotations

import ale_py
import gymnasium
import torch
from gymnasium.vector import AutoresetMode
from peers.protocol import Meter
from torch import nn

from gala_mpi.settings import TrainConfig

GAMMA, VALUE_WEIGHT, ENTROPY_WEIGHT, GREATEST_NORM = 0.99, 0.5, 0.01, 0.5
LAST_CHANNELS = {"auto": 32, "gala-cnn": 32, "nature-cnn": 64}


def network(channels: int, actions: int) -> nn.Module:
    """From frames (N, 4, 84, 84) to (N, actions + 1): the logits, then the value."""
    layers = [nn.Conv2d(4, 32, 8, 4), nn.ReLU(True), nn.Conv2d(32, 64, 4, 2), nn.ReLU(True)]
    layers += [nn.Conv2d(64, channels, 3), nn.ReLU(True), nn.Flatten(), nn.Linear(channels * 7 * 7, 512), nn.ReLU(True)]
    return nn.Sequential(*layers, nn.Linear(512, actions + 1)).to(memory_format=torch.channels_last)


def train(config: TrainConfig, meter: Meter) -> None:
    """Train with the game, network and batch of a run of gala-mpi, until the meter has enough."""
    count = config.environment.simulators
    rollout = config.learner.rollout_steps
    gymnasium.register_envs(ale_py)
    game = gymnasium.spec(config.environment.env).kwargs["game"]
    env = ale_py.AtariVectorEnv(game, count, num_threads=1, autoreset_mode=AutoresetMode.SAME_STEP)
    model = network(LAST_CHANNELS[config.policy.network], int(env.single_action_space.n))
    optimiser = torch.optim.RMSprop(model.parameters(), lr=7e-4, alpha=0.99, eps=1e-5, foreach=True)

    def judge(frames: object) -> tuple[torch.Tensor, torch.Tensor]:
        outputs = model(torch.from_numpy(frames).to(torch.float32, memory_format=torch.channels_last).div_(255))
        return outputs[:, :-1], outputs[:, -1]

    frames, _ = env.reset()
    agent_steps = 0
    while meter.note(agent_steps):
        steps = []
        for _ in range(rollout):
            logits, values = judge(frames)
            policy = torch.distributions.Categorical(logits=logits, validate_args=False)
            actions = policy.sample()
            frames, rewards, terminated, truncated, _ = env.step(actions.numpy())
            goes_on = torch.tensor(~(terminated | truncated))
            steps.append((policy.log_prob(actions), policy.entropy(), values, torch.tensor(rewards), goes_on))
        with torch.no_grad():
            returns = judge(frames)[1]
        loss = torch.zeros(())
        for log_probs, entropies, values, rewards, goes_on in reversed(steps):
            returns = rewards + GAMMA * goes_on * returns
            errors = returns - values
            loss += (VALUE_WEIGHT * errors.square() - errors.detach() * log_probs - ENTROPY_WEIGHT * entropies).mean()
        optimiser.zero_grad()
        (loss / rollout).backward()
        nn.utils.clip_grad_norm_(model.parameters(), GREATEST_NORM)
        optimiser.step()
        agent_steps += count * rollout

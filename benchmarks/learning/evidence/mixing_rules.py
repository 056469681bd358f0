"""Other rules of mixing, tried before any is built into gossip: 16 agents learn MinAtar's Breakout in one process.

    python benchmarks/learning/evidence/mixing_rules.py
    gala-mpi-analysis robustness benchmarks/results/evidence/mixing-rules.csv

The agents have the simulators, the network `mlp` with ReLU, the optimisers and the learning rates of an ordinary run.
Their networks are one batch of matrix products, which takes less time. All make their updates in step. A
message is 0, 1 or 2 updates old, by chance, unless a rule is `fresh`. A run that has its row is not made again.
"""

from __future__ import annotations

import argparse
import math
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from gather import RESULTS, RUNS, Table, about

from gala_mpi.config import EnvironmentConfig, LearnerConfig
from gala_mpi.learning.algorithms.optimisers import OPTIMISERS
from gala_mpi.learning.envs.environments import Simulators
from gala_mpi.learning.envs.tasks import make_simulators

ENV, AGENTS, SIMULATORS, WIDTH, OLDEST, GAMES = "MinAtar/Breakout-v1", 16, 16, 64, 2, 1000


@dataclass(frozen=True)
class Rule:
    """How an agent mixes after each update. It gives its one peer this `weight`, unless something here says else.

    peers: exponential (one-peer-exponential), random (pairs), or ring (pairs of neighbours).
    by_age: the weight is divided by 1 + the message's age.
    below: the weight is a tenth as large while the peer is nearer than this.
    above: while the peer is further than this, the agent also mixes a message of the peer of the next update.
    outer: the momentum of an outer Nesterov step, on what update and mix have changed (after NoLoCo, 2025).
    momentum: that of a Nesterov step on what the update alone has changed, before the agent posts.
    buffer: the weight of a message in a second copy of the parameters, and the rate at which the two copies pull at
    each other (after A2CiD2, Nabli et al. 2023).
    """

    peers: str = "exponential"
    weight: float = 0.5
    fresh: bool = False
    by_age: bool = False
    below: float = 0.0
    above: float = 0.0
    outer: float = 0.0
    momentum: float = 0.0
    buffer: tuple[float, float] | None = None
    optimiser: str = "rmsprop"
    learning_rate: float = LearnerConfig.learning_rate


RULES = {
    "gossip": Rule(),
    "weights by age": Rule(by_age=True),
    "less below a bound": Rule(below=1.0),
    "more above a bound": Rule(above=0.25),
    "outer step, fresh": Rule(peers="random", fresh=True, outer=0.75),
    "random, fresh, 4 x rate": Rule(peers="random", fresh=True, learning_rate=0.0028),
    "adam, 4 x rate": Rule(optimiser="adam", learning_rate=0.0028),
    "4 x rate": Rule(learning_rate=0.0028),
    "outer step": Rule(outer=0.75),
    "outer step of 0.5, 2 x rate": Rule(outer=0.5, learning_rate=0.0014),
    "outer step, old, pairs": Rule(peers="random", outer=0.75),
    "outer step, fresh, directed": Rule(fresh=True, outer=0.75),
    "4 x rate, weight 0.05": Rule(weight=0.05, learning_rate=0.0028),
    "adam, 4 x rate, weight 0.05": Rule(weight=0.05, optimiser="adam", learning_rate=0.0028),
    "momentum": Rule(momentum=0.75),
    "adam": Rule(optimiser="adam"),
    "random, fresh, adam, 4 x rate": Rule(peers="random", fresh=True, optimiser="adam", learning_rate=0.0028),
    "fresh": Rule(fresh=True),
    "ring, fresh": Rule(peers="ring", fresh=True),
    "ring, fresh, buffer": Rule(peers="ring", fresh=True, buffer=(1.8, 0.14)),
}

# The smallest set of runs that shows what the page says.
QUICK = {"rules": ["gossip", "outer step", "adam, 4 x rate"], "seeds": [1], "out": RUNS / "quick" / "mixing-rules.csv"}


class Mixer:
    """Applies a rule to the parameters of all agents (AGENTS, n), in place."""

    def __init__(self, rule: Rule, data: torch.Tensor, rng: np.random.Generator) -> None:
        self._rule, self._data, self._rng = rule, data, rng
        self._posts = data.repeat(OLDEST + 1, 1, 1)
        self._before, self._buffer, self._velocity = data.clone(), data.clone(), torch.zeros_like(data)

    def _peers(self, update: int) -> np.ndarray:
        agents = np.arange(AGENTS)
        if self._rule.peers == "exponential":
            return (agents - 2 ** (update % (AGENTS - 1).bit_length())) % AGENTS
        order = (
            self._rng.permutation(AGENTS) if self._rule.peers == "random" else np.roll(agents, self._rng.integers(2))
        )
        return order[np.argsort(order) ^ 1]

    def mix(self, update: int) -> None:
        """After the agents' steps of this update."""
        rule, data = self._rule, self._data
        if rule.momentum:
            self._nesterov(rule.momentum)
        self._posts[update % len(self._posts)] = data
        ages = self._rng.integers(1 if rule.fresh else OLDEST + 1, size=AGENTS)
        pull = self._posts[(update - ages) % len(self._posts), self._peers(update)].sub_(data)
        weights = torch.tensor(rule.weight / (1 + ages * rule.by_age), dtype=torch.float32)
        if rule.below:
            weights[pull.norm(dim=1) < rule.below] /= 10
        if rule.buffer:
            self._buffer.add_(data).sub_(self._before).add_(pull, alpha=rule.buffer[0])
        data.addcmul_(pull, weights[:, None])
        if rule.above:
            again = self._posts[(update - ages) % len(self._posts), self._peers(update + 1)].sub_(data)
            data.addcmul_(again, (weights * (pull.norm(dim=1) > rule.above))[:, None])
        if rule.buffer:
            moved = (self._buffer - data).mul_((1 - math.exp(-2 * rule.buffer[1])) / 2)
            data.add_(moved)
            self._buffer.sub_(moved)
        if rule.outer:
            self._nesterov(rule.outer)
        if rule.outer or rule.momentum or rule.buffer:
            self._before.copy_(data)

    def _nesterov(self, momentum: float) -> None:
        """A step with momentum, on what has changed since the last mix."""
        self._data.add_(self._velocity.mul_(momentum).add_(self._data).sub_(self._before), alpha=momentum)


class Networks:
    """Of each agent a policy and a critic that share nothing. `data` and `grad` have a row for each agent."""

    def __init__(self, inputs: int, actions: int) -> None:
        parts: list[torch.Tensor] = []
        for outputs, gain in ((actions, 0.01), (1, 1.0)):
            for before, after, scale in ((inputs, WIDTH, 2**0.5), (WIDTH, WIDTH, 2**0.5), (WIDTH, outputs, gain)):
                parts += [torch.nn.init.orthogonal_(torch.empty(before, after), scale), torch.zeros(1, after)]
        self.data = torch.cat([part.flatten() for part in parts]).repeat(AGENTS, 1)
        self.grad = torch.zeros_like(self.data)
        own = zip(parts, self.data.split([part.numel() for part in parts], 1), strict=True)
        self._parameters = [values.view(AGENTS, *part.shape).detach().requires_grad_() for part, values in own]

    def differentiate(self, loss: torch.Tensor) -> None:
        """Write the gradient of the sum of all agents' losses into `grad`."""
        torch.cat([part.flatten(1) for part in torch.autograd.grad(loss, self._parameters)], 1, out=self.grad)

    def __call__(self, seen: torch.Tensor, *, critic: bool) -> torch.Tensor:
        """Logits (AGENTS, rows, actions), or values (AGENTS, rows, 1), of observations (AGENTS, rows, inputs)."""
        own = self._parameters[6:] if critic else self._parameters[:6]
        for layer in (0, 2, 4):
            seen = torch.baddbmm(own[layer + 1], seen.relu() if layer else seen, own[layer])
        return seen


def gradients(networks: Networks, simulators: Simulators, seed: int, games: deque[float]) -> Iterator[None]:
    """Again and again: a rollout, and each agent's gradient of A2C's loss. No game of Breakout is taken as cut off."""

    def rows(values: np.ndarray) -> torch.Tensor:
        return torch.from_numpy(values.astype(np.float32)).reshape(AGENTS, SIMULATORS, -1)

    config, shown = LearnerConfig(), rows(simulators.reset(seed))
    while True:
        taken = []
        with torch.no_grad():
            for _ in range(config.rollout_steps):
                chosen = torch.multinomial(networks(shown, critic=False).softmax(2).flatten(0, 1), 1)
                step = simulators.step(chosen.numpy())
                taken.append((shown, chosen.view(AGENTS, -1, 1), rows(step.rewards), rows(step.over), rows(step.valid)))
                games.extend(episode.episode_return for episode in step.episodes)
                shown = rows(step.observations)
            following = [networks(shown, critic=True)]
            for _, _, rewards, over, _ in reversed(taken):
                following.insert(0, rewards + config.gamma * (1 - over) * following[0])
        seen, chosen, _, _, valid = (torch.cat(column, 1) for column in zip(*taken, strict=True))
        logs = networks(seen, critic=False).log_softmax(2)
        errors = torch.cat(following[:-1], 1) - networks(seen, critic=True)
        losses = config.value_weight * errors.square() - errors.detach() * logs.gather(2, chosen)
        losses = losses + config.entropy_weight * (logs.exp() * logs).sum(2, keepdim=True)
        networks.differentiate((losses * valid / valid.sum(1, keepdim=True).clamp(min=1)).sum())
        yield


def run(rule: Rule, seed: int, steps: int) -> dict[str, float]:
    """The mean return of the last GAMES games, and the radius at the end. The first is NaN after a divergence."""
    torch.manual_seed(seed)
    config, games = LearnerConfig(), deque[float](maxlen=GAMES)
    simulators = make_simulators(EnvironmentConfig(env=ENV, simulators=AGENTS * SIMULATORS), 1)
    networks = Networks(math.prod(simulators.observations.shape), *simulators.actions.choices)
    optimisers = [OPTIMISERS[rule.optimiser](*own, config) for own in zip(networks.data, networks.grad, strict=True)]
    mixer = Mixer(rule, networks.data, np.random.default_rng(seed))
    updates = range(steps // (simulators.count * config.rollout_steps))
    for update, _ in zip(updates, gradients(networks, simulators, seed * simulators.count, games), strict=False):
        rate = rule.learning_rate * (1 + (math.sqrt(AGENTS) - 1) * min(update / config.learning_rate_warmup, 1))
        norms = networks.grad.norm(dim=1)
        if not norms.isfinite().all():
            games.append(math.nan)
            break
        for optimiser, norm in zip(optimisers, norms.tolist(), strict=True):
            optimiser.step(min(config.max_grad_norm / (norm + 1e-6), 1), rate)
        mixer.mix(update)
    simulators.close()
    radius = (networks.data - networks.data.mean(0)).norm(dim=1).max()
    return {"mean_return": float(np.mean(games)), "radius": float(radius)}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rules", nargs="+", choices=RULES, default=[*RULES], metavar="RULE", help="; ".join(RULES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[*range(1, 11)], help="by default 1 to 10")
    parser.add_argument("--steps", type=int, default=1_000_000, help="of all agents together")
    parser.add_argument("--out", type=Path, default=RESULTS / "mixing-rules.csv", help="the table of all runs")
    parser.add_argument("--quick", action="store_true", help="three rules and one seed, into runs/evidence/quick")
    if parser.parse_args().quick:
        parser.set_defaults(**QUICK)
    args = parser.parse_args()
    args.out.parent.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    table, facts = Table(args.out), about()
    for seed in args.seeds:
        for name in args.rules:
            if (called := f"{name}, seed {seed}, {args.steps} steps") in table.runs:
                continue
            began_s = time.monotonic()
            found = run(RULES[name], seed, args.steps) | {"seconds": time.monotonic() - began_s}
            numbers = {number: f"{value:.4g}" for number, value in found.items()}
            settings = {"env": ENV, "method": name, "seed": seed, "total_steps": args.steps}
            table.add(settings | facts | {"run": called, **numbers})
            print(f"{called}: {', '.join(map(' '.join, numbers.items()))}", flush=True)


if __name__ == "__main__":
    main()

"""Reinforcement learning within one rank: networks, rollouts and algorithms. Start at `algorithm`."""

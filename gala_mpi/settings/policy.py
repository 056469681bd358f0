"""The section [policy]: settings of the network."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from gala_mpi.errors import ConfigError
from gala_mpi.settings.ranges import above_zero, at_least, fraction

MLP = "mlp"
NETWORKS = ("auto", MLP, "gala-cnn", "nature-cnn", "small-cnn", "impala")


@dataclass(frozen=True, kw_only=True)
class PolicyConfig:
    """The policy and value network."""

    network: str = "auto"
    """The network that turns observations into features. auto: mlp for numbers, gala-cnn for images of at least 36 x 36
    pixels, small-cnn for smaller ones, but mlp for a board whose planes could be taken for a side; mlp: hidden layers
    alone; gala-cnn: three convolutions, as in the GALA paper's experiments; nature-cnn: those of Mnih et al. 2015;
    small-cnn: one convolution; impala: the residual network of Espeholt et al. 2018; or module:function, your own
    function that makes an nn.Module for an observation space."""
    hidden: tuple[int, ...] = (64, 64)
    """Widths of the hidden layers, for observations that are numbers or have several parts."""
    activation: Literal["tanh", "relu"] = "tanh"
    """Activation of these hidden layers. The networks for images always have ReLU."""
    initial_log_std: float = 0.0
    """Continuous actions: logarithm of their standard deviation at the start. With --scale-actions its unit is half
    the range of the action."""
    probability_floor: float = 0.0
    """Discrete actions: push up the probability of an action that is less likely than this, as strongly as
    --entropy-weight. The entropy bonus alone cannot revive a saturated policy. 0: no floor."""
    image_scale: float | None = None
    """Divisor of image observations. None: the upper bound of their space. For a grid of small codes in a Box(0, 255),
    give about the largest code."""
    core: Literal["none", "gru", "lstm"] = "none"
    """A recurrent layer, with which the policy remembers the episode: gru, lstm, or none."""
    core_size: int = 128
    """Units of the recurrent layer."""
    initial_value_gain: float = 1.0
    """Gain of the orthogonal initialisation of the value head, from 0 to 1. With a small one, the first advantages
    come from rewards and not from a random critic."""
    initial_value_bias: float = 0.0
    """Standard deviation of the first biases in the dense critic's hidden layers, from 0 to 1. Without them a tanh
    network is an odd function, and is slow to learn a cost that grows on both sides of a set point."""
    critic_hidden: tuple[int, ...] = (128, 128)
    """SAC: widths of the hidden layers of each critic."""

    def __post_init__(self) -> None:
        if not 0 < len(self.critic_hidden) <= 8 or not all(3 <= width <= 4096 for width in self.critic_hidden):
            raise ConfigError("critic_hidden", self.critic_hidden, "1 to 8 widths from 3 to 4096")
        if self.network not in NETWORKS and ":" not in self.network:
            raise ConfigError("network", self.network, f"one of {', '.join(NETWORKS)}, or module:function")
        if not self.hidden or not all(0 < width < 2**20 for width in self.hidden):
            raise ConfigError("hidden", self.hidden, "one or more widths from 1 to 2**20 - 1")
        above_zero(self, "image_scale")
        fraction(self, "probability_floor", "initial_value_gain", "initial_value_bias")
        at_least(self, 1, "core_size", below=2**20)
        if not abs(self.initial_log_std) <= 20:
            raise ConfigError("initial_log_std", self.initial_log_std, "a number from -20 to 20")

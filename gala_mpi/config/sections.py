"""The configuration of a training run: frozen dataclasses, checked once where they are made.

The command line, the presets and the run's own record are all this one structure. A value that is not
allowed raises ConfigError, whose text is the one line a user sees.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from gala_mpi.config.keywords import keyword
from gala_mpi.errors import ConfigError, at_home

# Given again and again, one value each time.
Repeated = tyro.conf.UseAppendAction[tuple[str, ...]]


def _at_least(section: object, lowest: float, *names: str, below: int = 2**63) -> None:
    for name in names:
        value = getattr(section, name)
        if value is not None and not lowest <= value < below:
            power = below.bit_length() - 1
            raise ConfigError(name, value, f"a number of at least {lowest:g}, below 2**{power}")


def _above_zero(section: object, *names: str) -> None:
    for name in names:
        value = getattr(section, name)
        if value is not None and not 0 < value < float("inf"):
            raise ConfigError(name, value, "a finite number above 0")


def _fraction(section: object, *names: str) -> None:
    for name in names:
        value = getattr(section, name)
        if not 0 <= value <= 1:
            raise ConfigError(name, value, "a number from 0 to 1")


@dataclass(frozen=True)
class EnvironmentConfig:
    """The environment and its instances (simulators). The Atari settings act on ids that begin with ALE/ only."""

    env: str = "ALE/Pong-v5"
    """Gymnasium id: an Atari game (ALE/Pong-v5), a MinAtar game (MinAtar/Breakout-v1), or any other that is registered
    (CartPole-v1); module:Id-v0 imports the module first, which registers it; module:Class and module:function need
    no registration, and may give a PettingZoo environment (module:parallel_env). The module may be in the current
    directory. Without a --wrapper, older Atari ids such as PongNoFrameskip-v4 stand for ALE/Pong-v5. solver stands
    for a program in C or Fortran, started by --env-command or launched beside gala-mpi."""
    env_kwargs: Repeated = ()
    """An argument for the environment, as key=value. The value is JSON, a Python literal such as (128,64), or else
    text. Repeat the option for each argument; in a preset write a table. {index}, {seed} and {folder} stand for each
    simulator's index in the job, its seed and its working folder; {index+5000} adds a number."""
    import_: Annotated[Repeated, tyro.conf.arg(name="import")] = ()
    """A module to import first, such as one that registers environments. Repeat the option for each."""
    wrapper: Repeated = ()
    """A wrapper for each simulator, as module:callable: it takes an environment and returns one. Repeat the option for
    each wrapper, the innermost first."""
    max_episode_steps: int | None = None
    """Steps after which an episode is truncated; by default the environment's own limit, and 10,000 for MinAtar, which
    has none."""
    scale_actions: bool = True
    """Continuous actions: map the policy's range of -1 to 1 onto the bounds of the action space. If off, actions are
    only clipped to the bounds."""
    simulators: int = 16
    """Environment instances of each rank: at most 65,536, for Atari 1,024."""
    total_simulators: int | None = None
    """Simulators of all ranks together, in place of --simulators. Each rank gets its share, rounded up."""
    simulator_groups: int = 1
    """Groups of equal size in which a rank's simulators step. With 2, a GPU chooses actions for one group while the
    other steps. On a CPU more than 1 gains nothing."""
    workers: int = 0
    """Processes that step a rank's simulators, each on its own core. Each simulator group has so many. 0: the rank
    steps them itself. Workers pay off if the simulators take longer than the network."""
    ranks_per_simulator: int = 1
    """MPI ranks that run each simulator together, if the environment is itself an MPI program. It gets their
    communicator as `comm`. The first of these ranks learns."""
    frame_skip: int = 4
    """Atari: emulator frames for each agent step."""
    noop_max: int = 30
    """Atari: greatest number of random no-op emulator frames (not agent steps) at the start of an episode."""
    episodic_life: bool = True
    """Atari: learning treats a lost life as the end of an episode. The game continues."""
    clip_rewards: bool = True
    """Atari: learn from the sign of the reward. Recorded returns are never clipped."""
    normalise_frames: bool = False
    """Atari: scale each pixel by its running mean and standard deviation, so that what moves stands out."""
    sticky_actions: float = 0.0
    """Atari: probability that the emulator repeats the previous action. Off by default, although ALE/*-v5 registers
    0.25."""
    max_frames: int = 108_000
    """Atari: emulator frames after which an episode is truncated."""
    simulator_timeout_s: float = 600.0
    """Seconds that one step or reset of one simulator may take. After that the rank exits with an error, unless
    --max-env-restarts lets it replace a worker."""
    max_env_restarts: int = 0
    """Times that each rank may rebuild a simulator after an exception, a value that is not finite, a dead worker or a
    worker's timeout. The broken step is dropped and its episode is truncated. One more failure ends the run."""
    action_masks: bool = False
    """Never choose an action that the environment forbids. The mask is info["action_mask"], the observation's key
    action_mask, or the result of the method action_masks()."""
    log_info: Repeated = ()
    """A key of the environment's info, whose last value in each episode is recorded. Repeat the option for each key.
    is_success is recorded without this option."""
    env_command: str | None = None
    """A solver in C, C++ or Fortran, in place of --env: the command that starts it, once for each simulator."""

    def __post_init__(self) -> None:
        # The emulators' own spelling: they are imported in any case.
        if self.env.startswith("ale_py:ALE/"):
            object.__setattr__(self, "env", self.env.removeprefix("ale_py:"))
        if self.env_command:
            object.__setattr__(self, "env", "solver")
        _above_zero(self, "simulator_timeout_s")
        _at_least(self, 1, "simulators", "total_simulators", "simulator_groups", "ranks_per_simulator", below=2**20)
        if self.total_simulators is None and self.simulators % self.simulator_groups:
            raise ConfigError("simulator_groups", self.simulator_groups, f"a divisor of --simulators {self.simulators}")
        _at_least(self, 0, "workers", below=2**16)
        _at_least(self, 1, "max_episode_steps", below=2**31)
        _ = self.keywords
        _at_least(self, 0, "max_env_restarts", below=2**31)
        for key in self.log_info:
            if not key.isprintable() or not 0 < len(key.encode()) <= 48:
                raise ConfigError("log_info", key, "a key of the environment's info, of 1 to 48 printable bytes")
        object.__setattr__(self, "log_info", tuple(dict.fromkeys(self.log_info)))
        if self.env_command is not None and not self.env_command.strip():
            raise ConfigError("env_command", self.env_command, "the command that starts a solver, such as ./solver")
        _at_least(self, 1, "frame_skip", "max_frames", below=2**31)
        _at_least(self, 0, "noop_max", below=2**31)
        _fraction(self, "sticky_actions")

    def require_wrappers(self, trained: tuple[str, ...]) -> None:
        """Raise ConfigError unless the wrappers that a run was `trained` with are among these, in their order."""
        given = iter(self.wrapper)
        for wrapper in trained:
            if wrapper not in given:
                wrong = "missing" if self.wrapper.count(wrapper) < trained.count(wrapper) else "out of order"
                options = " ".join(f"--wrapper {name}" for name in trained)
                raise ConfigError.because("wrapper", f"{wrapper} is {wrong}; the run was trained with {options}")

    @property
    def groups(self) -> list[range]:
        """The numbers of the simulators in each group."""
        size = self.simulators // self.simulator_groups
        return [range(first, first + size) for first in range(0, self.simulators, size)]

    @property
    def keywords(self) -> dict[str, Any]:
        """What `env_kwargs` says, by name."""
        return dict(map(keyword, self.env_kwargs))

    @property
    def code(self) -> list[tuple[str, str]]:
        """The options, with their values, that name code to be imported."""
        named = [("--env", self.env)] if ":" in self.env else []
        named += [("--env-command", self.env_command)] if self.env_command else []
        named += [("--import", module) for module in self.import_]
        return named + [("--wrapper", wrapper) for wrapper in self.wrapper]


NETWORKS = ("auto", "mlp", "gala-cnn", "nature-cnn", "small-cnn", "impala")


@dataclass(frozen=True)
class PolicyConfig:
    """The policy and value network."""

    network: str = "auto"
    """The network that turns observations into features. auto: mlp for numbers, gala-cnn for images of at least 36 x 36
    pixels, small-cnn for smaller ones; mlp: hidden layers alone; gala-cnn: three convolutions, as in the GALA paper's
    experiments; nature-cnn: those of Mnih et al. 2015; small-cnn: one convolution; impala: the residual network of
    Espeholt et al. 2018; or module:function, your own function that makes an nn.Module for an observation space."""
    hidden: tuple[int, ...] = (64, 64)
    """Widths of the hidden layers, for observations that are numbers or have several parts."""
    activation: Literal["tanh", "relu"] = "tanh"
    """Activation of these hidden layers. The networks for images always have ReLU."""
    initial_log_std: float = 0.0
    """Continuous actions: logarithm of their standard deviation at the start. With --scale-actions its unit is half
    the range of the action."""
    image_scale: float | None = None
    """Divisor of image observations. None: the upper bound of their space. For a grid of small codes in a Box(0, 255),
    give about the largest code."""
    core: Literal["none", "gru", "lstm"] = "none"
    """A recurrent layer, with which the policy remembers the episode: gru, lstm, or none."""
    core_size: int = 128
    """Units of the recurrent layer."""

    def __post_init__(self) -> None:
        if self.network not in NETWORKS and ":" not in self.network:
            raise ConfigError("network", self.network, f"one of {', '.join(NETWORKS)}, or module:function")
        if not self.hidden or not all(0 < width < 2**20 for width in self.hidden):
            raise ConfigError("hidden", self.hidden, "one or more widths from 1 to 2**20 - 1")
        _above_zero(self, "image_scale")
        _at_least(self, 1, "core_size", below=2**20)
        if not abs(self.initial_log_std) <= 20:
            raise ConfigError("initial_log_std", self.initial_log_std, "a number from -20 to 20")


FROM_SPACES = ("learning_rate", "entropy_weight", "normalise_observations")


@dataclass(frozen=True)
class LearnerConfig:
    """How a rollout changes the policy."""

    algorithm: Literal["a2c", "ppo"] = "a2c"
    """a2c: advantage actor-critic, one step for each rollout; ppo: proximal policy optimisation, several steps on
    minibatches of each rollout."""
    rollout_steps: int = 5
    """Steps of every simulator between two updates (T)."""
    batch_steps: int | None = None
    """Steps of all ranks together in one update, in place of --rollout-steps. More ranks take shorter rollouts, down to
    32 steps (A2C: 5); from there the batch grows."""
    learning_rate: float = 7e-4
    """Base learning rate, which --learning-rate-scaling adjusts to the size of the job."""
    learning_rate_scaling: Literal["sqrt", "sqrt-all", "linear", "effective", "ranks", "none"] = "sqrt"
    """sqrt: multiply the learning rate by sqrt(n / 16), where n counts the simulators of all ranks that share what they
    learn; linear: as sqrt, but under gossip the rate grows in proportion to the ranks; effective: as sqrt, but n counts
    only the topology's effective neighbours, which `gala-mpi topology` prints; none: use the rate as it is. Under
    gossip a scaled rate falls when ranks are lost or have finished. sqrt-all: as sqrt, but n counts all ranks even with
    --exchange none. ranks: under gossip, multiply by the square root of the number of ranks, up to 64; a built-in
    preset drops this if you give --learning-rate alone."""
    learning_rate_max: float | None = None
    """Scaling does not raise the learning rate above this. None: no limit."""
    learning_rate_warmup: int = 1000
    """Updates over which the learning rate rises from learning-rate to its scaled value, if that is higher. 0: it
    starts at its scaled value."""
    learning_rate_decay: Literal["none", "linear", "cooldown"] = "none"
    """linear: the learning rate falls to zero by the end of the budget; cooldown: it does so within the last fifth of
    the budget; none: it does not fall."""
    gamma: float = 0.99
    """Discount factor."""
    gae_lambda: float = 1.0
    """Lambda of generalised advantage estimation. 1 gives n-step returns; lower values trust the learned value more."""
    entropy_weight: float = 0.01
    """Weight of the policy's entropy in the loss."""
    entropy_weight_final: float | None = None
    """Entropy weight at the end of training. It changes linearly to this value. None: it stays the same."""
    value_weight: float = 0.5
    """Weight of the squared error of the value in the loss."""
    max_grad_norm: float = 0.5
    """Gradient clipping: a gradient with a larger norm is scaled down to this."""
    optimiser: Literal["rmsprop", "rmsprop-tf", "adam"] = "rmsprop"
    """rmsprop: RMSprop as in torch; rmsprop-tf: RMSprop as in TensorFlow 1, whose first steps are much smaller; adam:
    Adam. Another optimiser may need another learning rate."""
    rmsprop_alpha: float = 0.99
    """Decay of RMSprop's running mean square."""
    rmsprop_epsilon: float = 1e-5
    """Term that keeps RMSprop's divisor above zero."""
    adam_beta1: float = 0.9
    """Decay of Adam's running mean of the gradient."""
    adam_beta2: float = 0.999
    """Decay of Adam's running mean square."""
    adam_epsilon: float = 1e-5
    """Term that keeps Adam's divisor above zero."""
    centre_gradients: bool = False
    """A2C: each layer learns as if its inputs had a mean of zero. Fewer units die at a high learning rate."""
    interleave: bool = False
    """PPO: learn from a sliding window of the last rollout-steps steps. Under gossip the optimiser steps are spread
    through the rollout, and ranks mix after each. Off: classic PPO, with one mix per rollout."""
    from_spaces: tuple[str, ...] = ()
    """Settings to choose from the environment's spaces and the network, unless their flags are given: learning_rate,
    entropy_weight, normalise_observations."""
    epochs: int = 4
    """PPO: passes of an update over its rollout."""
    minibatches: int = 4
    """PPO: parts of a rollout. Each part gives one optimiser step. With a recurrent core this must not exceed
    --simulators."""
    clip_range: float = 0.2
    """PPO: how far an update may change the probability of an action, as a share of its probability in the rollout."""
    clip_range_scaling: Literal["none", "ranks"] = "none"
    """PPO: ranks multiplies the clip range under gossip by the fifth root of the number of ranks, up to 64."""
    clip_range_final: float | None = None
    """PPO: clip range at the end of training. It changes linearly to this value. None: it stays the same."""
    target_divergence: float | None = None
    """PPO: an update ends early if the policy's Kullback-Leibler divergence from the rollout's exceeds this (in nat).
    None: it never does."""
    parameter_noise: float = 0.0
    """Each rank takes each rollout and its gradient with parameters that are moved by this distance, in a random
    direction. So ranks explore differently, even under allreduce. 0: no noise."""
    normalise_observations: bool = False
    """Scale each observed number by its running mean and standard deviation. Ranks merge these statistics as they mix
    their policies."""
    normalise_rewards: bool = False
    """Divide rewards by the running standard deviation of the discounted return. Recorded returns are not scaled."""
    variance_floor: Literal["relative", "absolute"] = "relative"
    """The term added to running variances of observations and returns. relative: it shrinks with the values, so any
    unit works; absolute: 1e-8, which hides variation below 1e-4."""
    precision: Literal["float32", "bfloat16", "auto"] = "float32"
    """Number format in which the network computes, except for its last layers. Parameters, gradients and the optimiser
    always use float32. bfloat16 is faster on a CPU with AMX or AVX512_BF16, and much slower on most others. auto: each
    rank times both at the start, and takes bfloat16 if it is at least a tenth faster; on a GPU it takes float32. On
    NVIDIA GPUs, convolutions in float32 use TF32, as is torch's default."""

    def __post_init__(self) -> None:
        _at_least(self, 1, "batch_steps", below=2**31)
        if not set(self.from_spaces) <= set(FROM_SPACES):
            raise ConfigError("from_spaces", self.from_spaces, f"some of {', '.join(FROM_SPACES)}")
        _at_least(self, 1, "rollout_steps", below=2**20)
        _above_zero(self, "learning_rate", "learning_rate_max", "max_grad_norm")
        # Smaller ones may be zero in float32, and a weight without a gradient would be 0 / 0.
        _at_least(self, 1e-30, "rmsprop_epsilon", "adam_epsilon")
        _at_least(self, 0, "entropy_weight", "entropy_weight_final", "value_weight", "learning_rate_warmup")
        _fraction(self, "gamma", "gae_lambda", "rmsprop_alpha")
        _at_least(self, 1, "epochs", "minibatches", below=2**20)
        _above_zero(self, "clip_range", "target_divergence")
        _at_least(self, 0, "clip_range_final", "parameter_noise")
        for name in ("adam_beta1", "adam_beta2"):
            # At 1 a mean would stay what it is at the beginning: nothing.
            if not 0 <= getattr(self, name) < 1:
                raise ConfigError(name, getattr(self, name), "a number of at least 0, below 1")


@dataclass(frozen=True)
class ExchangeConfig:
    """How ranks share what they learn."""

    exchange: Literal["gossip", "allreduce", "none"] = "gossip"
    """gossip: average whole policies with neighbours, without waiting; allreduce: average gradients over all ranks at
    every update (synchronous A2C); none: independent agents."""
    topology: str = "auto"
    """Communication graph for gossip: auto, another name that `gala-mpi topology --help` lists, or the path of an edge
    list. auto is ring for up to 8 ranks. For more it is hierarchical if several nodes have several ranks each, else
    one-peer-exponential. `gala-mpi topology` describes and draws each topology."""
    max_staleness: int | None = None
    """A rank waits for a neighbour after this many updates without a message from it. 0: it waits at every update.
    None: it never waits. If the topology changes from update to update, a message from any neighbour counts."""
    neighbour_timeout_s: float = 60.0
    """A neighbour counts as lost after this many seconds without a message. During training no rank waits longer than
    this for another."""
    wire: Literal["float32", "bfloat16", "float16"] = "float32"
    """Number format of the parameters in messages to neighbours."""
    delivery: Literal["auto", "inline", "background", "device"] = "auto"
    """How messages are sent. inline: the learner sends them itself, within a node through shared memory;
    background: a progress thread sends them; auto: inline to neighbours on the same node, background to others;
    device: as auto, but from GPU to GPU within a node. device has not been tried on a GPU yet."""
    on_divergence: Literal["adopt", "stop"] = "adopt"
    """What a rank does if its parameters are no longer finite. adopt: it takes a neighbour's parameters; stop:
    it ends its part of the run. It never sends such parameters."""

    def __post_init__(self) -> None:
        if self.topology.startswith("~"):
            object.__setattr__(self, "topology", str(at_home("topology", Path(self.topology))))
        _at_least(self, 0, "max_staleness")
        _above_zero(self, "neighbour_timeout_s")


@dataclass(frozen=True)
class RecordConfig:
    """What a run writes: an HDF5 file and checkpoints for each rank."""

    out: Path | None = None
    """Folder of the run. It must not hold a run yet. By default a new folder under runs/."""
    record_every: int = 10
    """Updates between two rows of the tables updates, profile and neighbours. The first and last update get a row
    too, and so does one every flush-every-s."""
    flush_every_s: float = 5.0
    """Seconds between two writes to the file. A killed run loses at most the rows of this time."""
    sketch_every_s: float = 10.0
    """Seconds between two sketches of the parameters."""
    sketch_dimension: int = 1024
    """Length of a sketch, a power of two. The relative error of a squared distance is sqrt(2 / dimension)."""
    sketch_gradients: bool = False
    """Sketch each rank's own gradient too, as often as its parameters. `gala-mpi-analysis gradients` then measures how
    alike the ranks' gradients are, under any exchange."""
    machine_every_s: float = 10.0
    """Seconds between two rows of the tables memory and devices."""
    progress_every_s: float = 10.0
    """Seconds between two lines of progress, if the output is not a terminal."""
    tensorboard: bool = False
    """Write curves for TensorBoard into the run's folder, with a point every progress-every-s seconds."""
    checkpoint_every_s: float = 300.0
    """Seconds between two checkpoints of a rank. A killed run loses at most the training of this time. Each rank also
    writes one as it ends."""
    keep_checkpoints: int = 3
    """Newest checkpoints to keep for each rank. The one with the best mean return is kept as well."""

    def __post_init__(self) -> None:
        if self.out is not None:
            object.__setattr__(self, "out", at_home("out", self.out))
        _at_least(self, 1, "record_every", "keep_checkpoints")
        _above_zero(
            self, "flush_every_s", "sketch_every_s", "machine_every_s", "progress_every_s", "checkpoint_every_s"
        )
        if not 2 <= self.sketch_dimension <= 2**20 or self.sketch_dimension & (self.sketch_dimension - 1):
            raise ConfigError("sketch_dimension", self.sketch_dimension, "a power of two from 2 to 2**20")


@dataclass(frozen=True)
class RunConfig:
    """Budget, seed and device."""

    preset: str | None = None
    """Settings to start from: a built-in preset (atari, gala-atari, atari-ppo, ppo, minatar, minatar-long,
    cartpole, cartpole-ppo, acrobot, pendulum, lunarlander, bipedalwalker, halfcheetah, hopper, walker2d), or the path
    of your own TOML file. Without this option Atari and MinAtar get atari, or gala-atari with PPO, a core, impala, a
    wrapper or a custom network. Other environments get ppo, or gala-atari with A2C."""
    resume: Path | None = None
    """Folder of a run to continue. It keeps its settings, except those that you give here. The number of ranks may
    change."""
    total_steps: int = 10_000_000
    """Agent steps of all ranks together. Ranks finish their rollouts, so a run may take some more. For Atari, an agent
    step is frame-skip frames."""
    budget: Literal["shared", "per-rank"] = "shared"
    """shared: all ranks end when they have taken total-steps together; per-rank: each rank takes an equal share."""
    time_limit_s: float | None = None
    """The run ends after this many seconds of training, even if steps are left. The count restarts at each resume."""
    seed: int = 1
    """Seed of the run. Seed and rank together fix every random stream."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Where the policy computes. auto: on a GPU if the node has one. The ranks of a node are spread over its GPUs."""
    profile: bool = False
    """Print at the end how long each part of an update takes, and how gradients are computed. On a GPU this makes the
    run slower, as each part is waited for."""
    eval_every: int | None = None
    """Agent steps of all ranks together between two evaluations on separate simulators. Their returns then choose the
    best checkpoint. None: no evaluation during training."""
    eval_episodes: int = 10
    """Episodes of each evaluation during training."""
    stop_at_return: float | None = None
    """The run ends once the mean return reaches this: that of an evaluation with --eval-every, else that of the recent
    training episodes."""
    init_from: Path | None = None
    """Folder of a run whose trained policy this new run starts from. The environment may differ, but not its spaces."""

    def __post_init__(self) -> None:
        if self.resume is not None:
            object.__setattr__(self, "resume", at_home("resume", self.resume))
        if self.init_from is not None:
            object.__setattr__(self, "init_from", at_home("init_from", self.init_from))
        _at_least(self, 1, "total_steps", "eval_every")
        _at_least(self, 1, "eval_episodes", below=2**20)
        if self.stop_at_return is not None and not abs(self.stop_at_return) < float("inf"):
            raise ConfigError("stop_at_return", self.stop_at_return, "a finite number")
        _above_zero(self, "time_limit_s")
        if not 0 <= self.seed < 2**63:
            raise ConfigError("seed", self.seed, "an integer from 0 to 2**63 - 1")


@dataclass(frozen=True)
class TrainConfig:
    """Everything that fixes a run."""

    run: RunConfig = field(default_factory=RunConfig)
    environment: EnvironmentConfig = field(default_factory=EnvironmentConfig)
    policy: PolicyConfig = field(default_factory=PolicyConfig)
    learner: LearnerConfig = field(default_factory=LearnerConfig)
    exchange: ExchangeConfig = field(default_factory=ExchangeConfig)
    record: RecordConfig = field(default_factory=RecordConfig)

    def __post_init__(self) -> None:
        if self.learner.batch_steps is None and self.environment.total_simulators is None:
            self.check_minibatches()

    def check_minibatches(self) -> None:
        """Raise ConfigError if classic PPO cannot split a rank's rollout, whose size must have been derived."""
        parts, simulators = self.learner.minibatches, self.environment.simulators
        if self.learner.algorithm != "ppo" or self.learner.interleave:
            return
        if self.policy.core != "none" and parts > simulators:
            allowed = f"at most the simulators of a rank, {simulators}: with --core a minibatch holds whole sequences"
            raise ConfigError("minibatches", parts, allowed)
        # The advantage of a single step, standardised, is zero.
        steps = self.learner.rollout_steps * simulators
        if 2 * parts > steps:
            allowed = f"at most {steps // 2}, as a rollout has {steps} steps (--rollout-steps x --simulators)"
            raise ConfigError("minibatches", parts, f"{allowed} and each minibatch needs two")

    @property
    def code(self) -> list[tuple[str, str]]:
        """Options, with their values, that name code of the user's."""
        network = self.policy.network
        return [*self.environment.code, *([("--network", network)] if ":" in network else [])]

    def interleaves(self, ranks: int) -> bool:
        """Whether so many learning ranks take their optimiser steps, and mix, within the rollout."""
        learner = self.learner
        return learner.algorithm == "ppo" and learner.interleave and self.exchange.exchange == "gossip" and ranks > 1

    def as_dict(self) -> dict[str, dict[str, Any]]:
        """The sections as plain JSON values."""
        plain = {
            section: {name.rstrip("_"): value for name, value in values.items()}
            for section, values in dataclasses.asdict(self).items()
        }
        for section, name in (("record", "out"), ("run", "resume"), ("run", "init_from")):
            path = plain[section][name]
            plain[section][name] = None if path is None else str(path)
        return plain

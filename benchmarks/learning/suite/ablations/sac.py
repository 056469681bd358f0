"""The heuristics of the default SAC and of its replay. Each experiment has only tasks that its heuristic can affect."""

from functools import partial

from suite.ablation import Ablation

SAC = "gala_mpi.learning.algorithms.sac.heuristics:HEURISTICS"
REPLAY = "gala_mpi.learning.algorithms.off_policy.heuristics:HEURISTICS"
GAUSSIAN = "gala_mpi.learning.policies.distributions:SquashedGaussian"
# So the clock plays no part.
FIXED_RATIO = {"replay_ratio": 2}

experiment = partial(Ablation, given=FIXED_RATIO, budget_factor=0.1)

ABLATIONS = [
    experiment(
        "layer norms",
        "They bound the values of unseen actions.",
        "ks",
        constants={f"{SAC}.layer_norms": False, f"{SAC}.first_bias_deviation": 0.0},
        budget_factor=0.05,
    ),
    experiment(
        "random first biases",
        "Without them a layer norm hides the size of the inputs. The held-out springs fell from 0.88 to 0.81.",
        "heater design",
        constants={f"{SAC}.first_bias_deviation": 0.0},
    ),
    experiment(
        "small last layers",
        "The first actions are centred, and the first values equal.",
        "ks",
        constants={f"{SAC}.output_gain": 1.0},
    ),
    experiment(
        "low first temperature",
        "A short run cannot wait for it to fall from 1 to 0.05.",
        "ks",
        constants={f"{SAC}.initial_temperature": 1.0},
    ),
    experiment(
        "bolder losses",
        "Values lie near the critics' mean, the entropy bonus is centred, and the temperature learns faster. "
        "The held-out hopper fell from 0.46 to 0.24, with a wide spread.",
        "gantry ks walker",
        constants={
            f"{SAC}.target_pessimism": 1.0,
            f"{SAC}.actor_pessimism": 1.0,
            f"{SAC}.centres_entropy_bonus": False,
            f"{SAC}.temperature_rate": 0.001,
            f"{SAC}.temperature_momentum": 0.9,
        },
    ),
    experiment(
        "delayed actor",
        "The actor and the targets move at every second step, which saves time.",
        "ks",
        constants={f"{SAC}.actor_every": 1},
        timed=True,
    ),
    experiment(
        "recent transitions first",
        "They are closer to the present policy, and get four fifths of the draws.",
        "ks",
        constants={f"{REPLAY}.uniform_share": 1.0},
    ),
    experiment(
        "centred values",
        "An offset of the rewards costs no time.",
        "heater design",
        constants={f"{REPLAY}.centres_values": False},
    ),
    experiment(
        "small rewards",
        "At a deviation of 0.2, their sums stay near a new network's outputs.",
        "ks",
        constants={f"{REPLAY}.reward_deviation": 1.0},
    ),
    experiment(
        "discount warm-up",
        "A critic with few transitions supports only a short horizon.",
        "ks",
        constants={f"{SAC}.first_horizon": None},
    ),
    experiment(
        "falling target entropy",
        "The first data is varied.",
        "ks",
        constants={f"{SAC}.first_target_entropy": None},
    ),
    experiment(
        "fading action penalty",
        "It keeps the actor from exploiting the errors of a young critic.",
        "gantry ks",
        constants={f"{SAC}.first_action_penalty": 0.0},
    ),
    experiment(
        "shorter caution for few actuators",
        "The effect of an action then shows in fewer transitions.",
        "heater",
        constants={f"{SAC}.cautious_action_dimensions": 1},
    ),
    experiment(
        "one-step targets",
        "A longer return holds the noise of later actions, so 60 % of the targets sum one reward.",
        "ks",
        constants={f"{SAC}.one_step_share": 0.0},
    ),
    experiment(
        "longer returns if episodes terminate",
        "They tell of a termination sooner. The held-out hopper fell from 0.46 to 0.20, with a wide spread.",
        "walker",
        constants={f"{SAC}.terminations_lengthen_returns": False},
    ),
    experiment(
        "faster critics",
        "They have twice the actor's learning rate.",
        "ks",
        settings={"critic_rate_factor": 1.0},
    ),
    experiment(
        "faster targets",
        "A short run needs a tau of 0.03 in place of 0.005.",
        "ks",
        settings={"tau": 0.005},
    ),
    experiment(
        "higher target entropy",
        "It is -0.5 for each actuator in place of -1.",
        "ks",
        settings={"target_entropy": -1.0},
    ),
    experiment(
        "cooldown",
        "The learning rate falls in the last fifth, which steadies the final policy.",
        "ks",
        settings={"learning_rate_decay": "none"},
    ),
    experiment(
        "learning in spare time",
        "A rank that waits for its simulators takes up to 4 gradient steps for each transition, in place of 2.",
        "ks",
        settings=FIXED_RATIO,
        given={"replay_ratio": 4},
        budget_factor=0.05,
    ),
    experiment(
        "limit on earlier data",
        "It fills at most half of a batch, so that it cannot drown the run's own.",
        "replayedks",
        constants={f"{REPLAY}.limits_prior_data": False},
    ),
    experiment(
        "catching up",
        "Up to 10,000 stored transitions earn gradient steps before the first new one.",
        "replayedks",
        constants={f"{REPLAY}.most_credited_steps": 0},
    ),
    experiment(
        "inherited reward statistics",
        "After `--init-from` they stay if 64 rewards fit them. One alone often misleads.",
        "continuedks continuedpendulum",
        constants={f"{REPLAY}.rewards_to_judge_statistics": 1},
    ),
    experiment(
        "narrow range of the noise",
        "Its logarithm stays between -5 and 1, in place of -20 and 2. Measured with tanh units.",
        "design",
        constants={f"{GAUSSIAN}.CENTRE": -9.0, f"{GAUSSIAN}.REACH": 11.0},
        given=FIXED_RATIO | {"activation": "tanh"},
        budget_factor=0.05,
    ),
    experiment(
        "divided batch, rarer exchanges",
        "Ranks divide the batch, mix at every 8th gradient step and take in transitions at every 16th, to save time.",
        "ks",
        constants={f"{REPLAY}.divides_batch": False, f"{REPLAY}.mix_every": 1, f"{REPLAY}.share_every": 1},
        ranks=2,
        budget_factor=0.05,
        timed=True,
    ),
]

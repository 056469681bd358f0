"""The heuristics of the model-based learner. Each experiment has only tasks that its heuristic can affect."""

from typing import Any

from suite.ablation import Ablation

HEURISTICS = "gala_mpi.learning.algorithms.model_based.heuristics:HEURISTICS"
# So the clock plays no part.
FIXED_RATIO = {"replay_ratio": 1}
# Of PPO's budget. With 0.04, the gantry and the pendulum are solved without most heuristics.
SHARES = {"gantry": 0.005, "pendulum": 0.015}


def experiment(name: str, reason: str, task: str, **switched_off: Any) -> Ablation:
    """Return the ablation that gives these fields of `Heuristics` other values."""
    constants = {f"{HEURISTICS}.{field}": value for field, value in switched_off.items()}
    share = SHARES.get(task, 0.04)
    return Ablation(name, reason, task, constants=constants, given=FIXED_RATIO, budget_factor=share)


ABLATIONS = [
    experiment("choice of flexibility", "A network fits noise too.", "noisyheater", flexibilities=[1.0]),
    experiment("memory of tests", "One short test often misleads.", "ks", evidence_memory=0.0),
    experiment("differences of sensors", "A set point's cost needs them.", "noisyheater", most_differences=0),
    experiment("robust least squares", "Set points jump.", "noisyheater", robust_passes=0),
    experiment("relative errors of costs", "A wild start hides fine control.", "gantry", relative_errors=0.0),
    experiment("fits over 6 steps", "Rollouts go on from their own predictions.", "pendulum", fitted_steps=1),
    experiment("4 fits for a policy step", "They are cheaper.", "pendulum", fits_per_step=1),
    experiment("rollouts beyond real episodes", "The next fall is in sight.", "invertedpendulum", extrapolation=1),
    experiment("shrinking horizon", "Long rollouts of a poor model mislead.", "ks", horizon_shrinkage=0.0),
    experiment(
        "replayed errors",
        "A policy must not amplify noise. Without them Cdr's cost was 1.4 to 3.2 times as high.",
        "noisyheater",
        disturbance=0.0,
    ),
    experiment("clipped errors", "No policy can foresee a jump.", "noisyheater", error_limit=1e9),
    experiment("even weights of starts", "Bad starts drown fine control.", "gantry", evenness=0.0),
    experiment("limit on gradients", "Some rollouts' explode.", "pendulum", gradient_limit=1e9),
    experiment("cost of doubt", "Large and abrupt actions exploit errors.", "ks", effort=0.0, roughness=0.0),
    experiment("cost of straying", "Beyond the data the model guesses.", "pendulum", straying=0.0),
    experiment("doomed steps", "States before a fall are no safe range.", "invertedpendulum", doomed_steps=0),
    experiment("cost of peril", "A slow drift ends in a fall.", "invertedpendulum", peril=0.0),
    experiment("forgetting", "Earlier models taught wrong habits.", "ks", forgetting=0.0),
    experiment("cost of saturation", "No gradient returns through a flat tanh.", "pendulum", saturation=0.0),
    experiment("correlated noise", "A slow plant averages white noise away.", "noisyheater", noise_correlation=0.0),
    experiment("falling noise", "Late data shows the plant under control.", "gantry", last_noise_share=1.0),
    experiment("curiosity", "A poor model needs varied data.", "ks", curiosity=0.0),
]

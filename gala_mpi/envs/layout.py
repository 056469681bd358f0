"""The layout of a policy's inputs and outputs, which all ranks and all later uses of a run must share.

parts           names of the parts of an observation, in the order of a row
flattened       the same of spaces that a wrapper flattens: their order can be checked, but not changed
action_bounds   of each component, if actions are scaled by them
"""

from __future__ import annotations

from itertools import zip_longest

from gymnasium import spaces

from gala_mpi.envs.environments import RankSimulators, Simulators
from gala_mpi.envs.spaces import part_names
from gala_mpi.envs.wrapper_chain import FIX_THE_ORDER
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig

Layout = dict[str, list[str]]


def layout_of(simulators: Simulators, config: EnvironmentConfig) -> Layout:
    """Return the layout that these simulators have."""
    observation_space = simulators.observations.unmasked.space
    action_space = simulators.actions.space
    bounds = []
    if config.scale_actions and isinstance(action_space, spaces.Box):
        bounds = [
            f"{low:g} to {high:g}" for low, high in zip(action_space.low.flat, action_space.high.flat, strict=True)
        ]
    return {
        "parts": part_names(observation_space) if isinstance(observation_space, spaces.Dict | spaces.Tuple) else [],
        "flattened": list(simulators.chain.flattened),
        "action_bounds": bounds,
    }


def spaces_of(simulators: Simulators) -> dict[str, object]:
    """Return, by name, what must be equal for one policy to act in two environments."""
    return {
        "observation space": simulators.observations.space,
        "action space": simulators.actions.space,
        "number of agents": simulators.agents,
    }


def check_same_spaces(simulators: Simulators, expected: dict[str, object], whose: str) -> None:
    """Raise ConfigError unless the simulators have what `spaces_of` gave for `whose`."""
    for name, own in spaces_of(simulators).items():
        if own != expected[name]:
            here, there = (" ".join(f"{one!s:.120}".split()) for one in (own, expected[name]))
            raise ConfigError.because("env", f"its {name} is {here}, but {whose} has {there}; make them the same")


def adopt(simulators: RankSimulators, config: EnvironmentConfig, layout: Layout, whose: str) -> list[str]:
    """Give the simulators a layout before their first reset, and return warnings.

    Args:
        simulators: They are rearranged in place.
        config: Their settings.
        layout: The layout to take over.
        whose: What messages call its owner, such as "the run".

    Raises:
        ConfigError: Their parts have other names, or an order that cannot be changed.
    """
    own = layout_of(simulators, config)
    if odd := sorted(set(own["parts"]) ^ set(layout["parts"])):
        has, lacks = ("this environment", whose) if odd[0] in own["parts"] else (whose, "this environment")
        raise ConfigError.because("env", f"{has} has {odd[0]}, which {lacks} lacks; use the same observation space")
    for here, there in zip_longest(own["flattened"], layout["flattened"]):
        if here != there and own["flattened"] and layout["flattened"]:
            raise ConfigError.because("env", f"a wrapper flattens {here} where {whose} has {there}; {FIX_THE_ORDER}")
    simulators.arrange(layout["parts"])
    for index, (here, there) in enumerate(zip(own["action_bounds"], layout["action_bounds"], strict=False)):
        if here != there:
            name = simulators.actions.element(index)
            return [f"{name} has the bounds {here}, but {whose} has {there}: actions are scaled to {here}"]
    return []

from collections.abc import Iterable, Sequence
from typing import Any, NoReturn

import numpy as np
import numpy.typing as npt

COMPILER: str
INSTRUCTION_SET: str
WIRE_ITEMSIZE: dict[str, int]

def pack(sources: Sequence[npt.NDArray[np.float32]], out: npt.NDArray[Any], wire: str = "float32") -> None: ...
def mix(
    state: npt.NDArray[np.float32],
    self_weight: float,
    messages: Sequence[npt.NDArray[Any]],
    weights: Sequence[float],
    wire: str = "float32",
) -> tuple[list[float], list[bool]]: ...
def exchange(
    state: npt.NDArray[np.float32],
    copies: Sequence[npt.NDArray[Any]],
    self_weight: float,
    messages: Sequence[npt.NDArray[Any]],
    weights: Sequence[float],
) -> tuple[bool, list[float], list[bool]]: ...
def all_finite(buffer: npt.NDArray[Any], wire: str = "float32") -> bool: ...
def average(state: npt.NDArray[np.float32], message: npt.NDArray[Any]) -> None: ...
def checksum(buffer: npt.NDArray[np.uint8], seed: int = 0) -> int: ...
def checked_copy(source: npt.NDArray[np.uint8], out: npt.NDArray[np.uint8], seed: int = 0) -> int: ...
def digest(buffer: npt.NDArray[np.uint8], /) -> int: ...
def sketch(state: npt.NDArray[np.float32], out: npt.NDArray[np.float32], seed: int) -> float: ...
def scale_frames(frames: npt.NDArray[np.uint8], out: npt.NDArray[np.float32]) -> None: ...
def normalise_frames(
    frames: npt.NDArray[np.uint8],
    out: npt.NDArray[np.float32],
    mean: npt.NDArray[np.float32],
    factor: npt.NDArray[np.float32],
    farthest: float,
) -> None: ...
def rmsprop(
    data: npt.NDArray[np.float32],
    grad: npt.NDArray[np.float32],
    square: npt.NDArray[np.float32],
    scale: float,
    learning_rate: float,
    alpha: float,
    inside: float,
    outside: float,
) -> None: ...
def relay(grad: npt.NDArray[Any], sums: npt.NDArray[Any], own: int, seen: npt.NDArray[Any], /) -> int: ...
def squared_norm(values: npt.NDArray[Any], /) -> float: ...
def adam(
    data: npt.NDArray[np.float32],
    grad: npt.NDArray[np.float32],
    mean: npt.NDArray[np.float32],
    square: npt.NDArray[np.float32],
    scale: float,
    learning_rate: float,
    beta1: float,
    beta2: float,
    epsilon: float,
) -> None: ...
def centre(mean: npt.NDArray[np.float32], /, *layer: npt.NDArray[np.float32]) -> None: ...
def lambda_returns(
    discounts: npt.NDArray[np.float32],
    values: npt.NDArray[np.float32],
    trace: float,
    returns: npt.NDArray[np.float32],
    /,
) -> None: ...
def dense_values(network: tuple[Any, ...], observations: npt.NDArray[Any], values: npt.NDArray[Any], /) -> None: ...
def dense_act(network: tuple[Any, ...], /, *arrays: npt.NDArray[Any]) -> None: ...
def dense_gradient(network: tuple[Any, ...], /, *more: npt.NDArray[Any] | tuple[float, ...]) -> tuple[float, ...]: ...
def delta_chain(
    steps: int, simulators: int, height: int, width: int, layers: tuple[tuple[int, int, int], ...], /
) -> object: ...
def delta_forward(
    chain: object,
    first: int,
    parameters: Sequence[npt.NDArray[np.float32]],
    mean: npt.NDArray[np.float32],
    factor: npt.NDArray[np.float32],
    farthest: float,
    stacks: npt.NDArray[np.uint8],
    out: npt.NDArray[np.float32],
    /,
) -> None: ...
def delta_backward(
    chain: object, above: npt.NDArray[np.float32], gradients: Sequence[npt.NDArray[np.float32]], /
) -> None: ...
def delta_means(chain: object, out: npt.NDArray[np.float32], /) -> None: ...
def delta_active(chain: object, out: npt.NDArray[np.float32], /) -> None: ...
def linear_forward(
    x: npt.NDArray[np.float32],
    weight: npt.NDArray[np.float32],
    bias: npt.NDArray[np.float32],
    out: npt.NDArray[np.float32],
    /,
) -> None: ...
def linear_backward(
    x: npt.NDArray[np.float32],
    weight: npt.NDArray[np.float32],
    above: npt.NDArray[np.float32],
    by_weight: npt.NDArray[np.float32],
    below: npt.NDArray[np.float32],
    /,
) -> None: ...
def sac_gradient(
    networks: tuple[npt.NDArray[Any], ...],
    of_actor: bool,
    batch: tuple[npt.NDArray[Any], ...],
    noise: npt.NDArray[Any],
    weights: tuple[float, float, float, float, float],
    /,
) -> tuple[float, float]: ...
def plant_gradient(
    plant: tuple[Any, ...], stretches: tuple[npt.NDArray[np.float32], ...], gradient: npt.NDArray[np.float32], /
) -> float: ...
def reward_gradient(
    network: tuple[npt.NDArray[Any], ...],
    outcomes: tuple[npt.NDArray[np.float32], ...],
    gradient: npt.NDArray[np.float32],
    /,
) -> float: ...
def policy_gradient(
    plant: tuple[Any, ...],
    reward: tuple[Any, ...],
    actor: tuple[Any, ...],
    objective: tuple[Any, ...],
    starts: tuple[npt.NDArray[np.float32], ...],
    gradient: npt.NDArray[np.float32],
    mismatch: tuple[npt.NDArray[np.float32], ...] | None = None,
    /,
) -> float: ...
def approach(targets: npt.NDArray[np.float32], values: npt.NDArray[np.float32], share: float, /) -> None: ...
def to_grey(
    screen: npt.NDArray[np.uint8],
    palette: npt.NDArray[np.int16],
    kept: npt.NDArray[np.uint8],
    grey: npt.NDArray[np.uint8],
    /,
) -> bool: ...
def push_frame(
    screen: npt.NDArray[np.uint8],
    other: npt.NDArray[np.uint8],
    pooled: npt.NDArray[np.uint8],
    stack: npt.NDArray[np.uint8],
    /,
) -> None: ...
def update_moments(
    rows: npt.NDArray[Any], count: npt.NDArray[Any], mean: npt.NDArray[Any], squares: npt.NDArray[Any], /
) -> None: ...
def all_within(rows: npt.NDArray[Any], lower: npt.NDArray[Any], upper: npt.NDArray[Any], /) -> bool: ...
def deviations(
    count: npt.NDArray[Any],
    mean: npt.NDArray[Any],
    squares: npt.NDArray[Any],
    out: npt.NDArray[Any],
    floor: tuple[float, float, float],
    /,
) -> None: ...
def merge_moments(
    moments: npt.NDArray[Any], payloads: Iterable[npt.NDArray[Any]], weights: Iterable[float], /
) -> None: ...
def swap(word: npt.NDArray[Any] | memoryview, value: int) -> int: ...
def load(word: npt.NDArray[Any] | memoryview) -> int: ...
def fence() -> None: ...
def watch(seconds: float, message: str, exit_code: int = -1) -> None: ...
def running_s() -> float: ...
def guard_exit(on: bool) -> None: ...
def handler_of(signal: int) -> int: ...
def keep_handler(signal: int) -> None: ...
def restore_handler(signal: int) -> None: ...
def end_within(seconds: int) -> None: ...
def exit_rank(code: int) -> NoReturn: ...
def touch_if_late(path: bytes, /) -> None: ...

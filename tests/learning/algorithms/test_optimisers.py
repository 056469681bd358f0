"""Each optimiser takes the steps of the one that it is named after, in both of its forms."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch

from gala_mpi.learning.optimisers import OPTIMISERS, Optimiser
from gala_mpi.settings import LearnerConfig

CONFIG = LearnerConfig()
SIZE, STEPS = 100, 40
Step = Callable[[torch.Tensor, float], None]


def of_torch(kind: type[torch.optim.Optimizer], data: torch.Tensor, **numbers: object) -> Step:
    parameter = torch.nn.Parameter(data)
    optimizer = kind([parameter], **numbers)

    def step(grad: torch.Tensor, learning_rate: float) -> None:
        parameter.grad, optimizer.param_groups[0]["lr"] = grad, learning_rate
        optimizer.step()

    return step


def tensorflows_rmsprop(data: torch.Tensor) -> Step:
    """As its operation ApplyRMSProp is documented, without momentum; its optimiser begins with a mean square of 1."""
    square = torch.ones_like(data)

    def step(grad: torch.Tensor, learning_rate: float) -> None:
        square.copy_(CONFIG.rmsprop_alpha * square + (1 - CONFIG.rmsprop_alpha) * grad**2)
        data.sub_(learning_rate * grad / torch.sqrt(square + CONFIG.rmsprop_epsilon))

    return step


def originals(data: torch.Tensor) -> dict[str, Step]:
    """What each is compared with: functions that change `data`."""
    betas = CONFIG.adam_beta1, CONFIG.adam_beta2
    return {
        "rmsprop": of_torch(torch.optim.RMSprop, data, alpha=CONFIG.rmsprop_alpha, eps=CONFIG.rmsprop_epsilon),
        "rmsprop-tf": tensorflows_rmsprop(data),
        "adam": of_torch(torch.optim.Adam, data, betas=betas, eps=CONFIG.adam_epsilon),
    }


def in_graph(optimiser: Optimiser, scale: float, learning_rate: float) -> None:
    optimiser.step_in_graph(torch.tensor(scale), torch.tensor(learning_rate))


@pytest.mark.parametrize("form", [Optimiser.step, in_graph])
@pytest.mark.parametrize("name", OPTIMISERS)
def test_steps_are_those_of_the_original(name: str, form: Callable[[Optimiser, float, float], None]) -> None:
    """To rounding: at a rate that changes, of gradients around epsilon and far from it, and after a reset too."""
    random_numbers = torch.Generator().manual_seed(1)
    sizes = torch.logspace(-8, 2, SIZE)
    optimiser = OPTIMISERS[name](torch.zeros(SIZE), torch.zeros(SIZE), CONFIG)
    for _ in range(2):
        optimiser.data.zero_()
        expected, way = torch.zeros(2, SIZE, dtype=torch.float64)
        original = originals(expected)[name]
        for number in range(1, STEPS + 1):
            optimiser.grad.copy_(sizes * torch.randn(SIZE, generator=random_numbers))
            form(optimiser, 0.25, 1 / number)
            before = expected.clone()
            original(0.25 * optimiser.grad.double(), 1 / number)
            way += (expected - before).abs()
            # Where steps go to and fro, little is left of them, but all of their rounding.
            assert ((optimiser.data - expected).abs() <= 1e-5 * way).all()
            assert optimiser.steps == number
        optimiser.reset()


def test_how_far_a_first_gradient_moves_a_weight() -> None:
    """However small it is: ten learning rates, hardly anything, or one."""
    moved = {}
    for name, kind in OPTIMISERS.items():
        optimiser = kind(torch.zeros(1), torch.full((1,), 1e-2), CONFIG)
        optimiser.step(1.0, 1.0)
        moved[name] = -float(optimiser.data)
    assert moved == pytest.approx({"rmsprop": 10, "rmsprop-tf": 0.01, "adam": 1}, rel=0.02)


@pytest.mark.parametrize("form", [Optimiser.step, in_graph])
@pytest.mark.parametrize("name", OPTIMISERS)
@pytest.mark.parametrize("end", [70, SIZE])
def test_one_range_can_have_a_higher_rate(name, form, end):
    plain, scaled = (OPTIMISERS[name](torch.zeros(SIZE), torch.linspace(1, 2, SIZE), CONFIG) for _ in range(2))
    scaled.scale_rate(slice(20, end), 4)
    for optimiser in (plain, scaled) * 3:
        form(optimiser, 1.0, 0.1)
    plain.data[20:end] *= 4
    torch.testing.assert_close(scaled.data, plain.data)


@pytest.mark.parametrize("name", OPTIMISERS)
@pytest.mark.parametrize("epsilon", [1e-5, 1e-8])
def test_a_dead_unit_leaves_no_denormal_numbers(name, epsilon):
    config = LearnerConfig(adam_beta2=0.99, adam_epsilon=epsilon, rmsprop_epsilon=epsilon)
    optimiser = OPTIMISERS[name](torch.ones(2), torch.ones(2), config)
    optimiser.step(1.0, 1e-3)
    optimiser.grad[0] = 0
    for _ in range(12_000):
        optimiser.step(1.0, 1e-3)
    for values in optimiser.state.values():
        assert values[0] == 0 and values[1] == pytest.approx(1, rel=1e-4)


@pytest.mark.parametrize("name", OPTIMISERS)
@pytest.mark.parametrize("epsilon", [1e-5, 1e-30])
def test_flushing_to_zero_changes_no_parameter(name, epsilon, monkeypatch):
    config = LearnerConfig(adam_epsilon=epsilon, rmsprop_epsilon=epsilon)
    flushed, plain = (OPTIMISERS[name](torch.ones(SIZE), torch.logspace(-40, 0, SIZE), config) for _ in range(2))
    monkeypatch.setattr(plain, "_flush_to_zero", lambda: None)
    for step in range(2000):
        for optimiser in (flushed, plain):
            optimiser.step(float(not 300 < step < 1700), 1e-3)
    assert torch.equal(flushed.data, plain.data)

"""A user's own body of a policy: any nn.Module that a function of theirs makes."""

from __future__ import annotations

from numbers import Real
from operator import attrgetter

import torch
from torch import nn
from torch.nn.modules.dropout import _DropoutNd

from gala_mpi.envs.spaces import Space
from gala_mpi.errors import ConfigError
from gala_mpi.user_code import EndedProgramError, import_named, provided, summary, user_code


def is_user_module(name: str) -> bool:
    """Return whether a setting names a function of the user's (module:function)."""
    return ":" in name


def _unfit(module: nn.Module) -> str:
    """Name the first dropout, buffer (running statistics, say), frozen parameter or parameter of another
    type, if any.
    """
    for name, part in module.named_modules():
        # Attention has a rate of its own, as have torch's recurrent layers.
        rate = part.p if isinstance(part, _DropoutNd) else getattr(part, "dropout", 0.0)
        if isinstance(rate, Real) and float(rate) > 0:
            return f"{name or 'module'} has dropout"
    for name, _ in module.named_buffers():
        return f"{name} is a buffer"
    for name, parameter in module.named_parameters():
        if not parameter.requires_grad:
            return f"{name} is frozen"
        if parameter.dtype != torch.float32:
            return f"{name} is {parameter.dtype}"
    return ""


def make_user_module(
    name: str, space: Space, shape: tuple[int, ...], generator: torch.Generator
) -> tuple[list[nn.Module], int]:
    """Make the user's network, and count the features that it gives.

    Args:
        name: The function that makes it, as module:function.
        space: The observation space, which the function gets.
        shape: The shape of one input.
        generator: The source of the seed, so that all ranks draw the same parameters.

    Raises:
        ConfigError: If the function fails, or the features are not (N, F) in float32.
    """
    module_name, _, function = name.partition(":")

    def refuse(why: str) -> ConfigError:
        return ConfigError.because("network", f"{name}: {why}")

    seed = int(torch.randint(2**62, (), generator=generator))
    inputs = torch.zeros(2, *shape)
    try:
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            torch.manual_seed(seed)
            given = provided(name)
            imported = None if given else import_named("network", name, module_name)
            with user_code(lambda: f"making the network {name}"):
                module = (given or attrgetter(function)(imported))(space)
                if not isinstance(module, nn.Module):
                    raise refuse(f"it gave {type(module).__name__}, not an nn.Module")
                # Layers that find out their width by themselves do so now.
                features = module(inputs)
                if part := _unfit(module):
                    why = "outputs may depend only on trainable float32 parameters, so remove or replace it"
                    raise refuse(f"its {part}: {why}")
    except (ConfigError, EndedProgramError):
        raise
    except Exception as error:
        raise refuse(f"it failed on inputs {tuple(inputs.shape)} ({summary(error)})") from error
    if not isinstance(features, torch.Tensor) or features.dtype != torch.float32 or features.ndim != 2:
        actual = f"{features.dtype} {tuple(features.shape)}" if isinstance(features, torch.Tensor) else type(features)
        raise refuse(f"of inputs {tuple(inputs.shape)} it makes {actual}, not float32 (2, features)")
    # Images may have their channels last in memory. `view` would fail on what convolutions make of those.
    module.register_forward_pre_hook(lambda _, given: given[0].contiguous())
    return [module], features.shape[1]

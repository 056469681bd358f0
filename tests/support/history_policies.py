"""What several test modules share with test_history_exports.py."""

import io

import pytest
import torch


def player(suffix, data):
    """A function from the inputs by name to the actions and the new state."""
    if suffix == ".onnx":
        session = pytest.importorskip("onnxruntime").InferenceSession(data)
        return lambda inputs: session.run(["actions", "new_state"], inputs)
    module = torch.export.load(io.BytesIO(data)).module()

    def play(inputs):
        actions, *_, state = module(*map(torch.from_numpy, inputs.values()))
        return actions.detach().numpy(), state.detach().numpy()

    return play

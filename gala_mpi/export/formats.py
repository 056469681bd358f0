"""The files that a program can be exported to: how each is made, and how it is run again. All in memory. Local."""

from __future__ import annotations

import contextlib
import io
import logging
import warnings
import zipfile
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import numpy.typing as npt
import torch

from gala_mpi.errors import ConfigError
from gala_mpi.export.destination import MARK
from gala_mpi.export.program import Arrays, Program

INSTALL = "pip install 'gala-mpi[export]'"


class Format(ABC):
    """A kind of file."""

    @abstractmethod
    def make(self, program: Program, inputs: Arrays) -> bytes:
        """The content of the file, for any number of rows like `inputs`."""

    @abstractmethod
    def run(self, data: bytes, program: Program, inputs: Arrays) -> dict[str, npt.NDArray[Any]]:
        """What the file makes of `inputs`, by name."""


@contextlib.contextmanager
def _silence() -> Iterator[None]:
    """Without what the exporter says of itself: of libraries that it could use, say. What it raises is told."""
    before = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with contextlib.redirect_stdout(io.StringIO()), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(before)


def _traced(program: Program, inputs: Arrays) -> torch.export.ExportedProgram:
    # Older torch needs a bound, and traces strictly by default.
    rows = torch.export.Dim("rows", max=2**31 - 1)
    tensors = tuple(torch.from_numpy(values) for values in inputs.values())
    # As the arguments of `forward`: all but the first are one tuple.
    first, *others = ({0: rows} for _ in tensors)
    shapes = (first, tuple(others)) if others else (first,)
    return torch.export.export(program, tensors, dynamic_shapes=shapes, strict=False)


class TorchExport(Format):
    """torch.export's own: `torch.export.load(file).module()` gives it back."""

    def make(self, program: Program, inputs: Arrays) -> bytes:
        """Needs torch alone."""
        file = io.BytesIO()
        with _silence():
            torch.export.save(_traced(program, inputs), file)
        with zipfile.ZipFile(file, "a") as archive:
            archive.comment = MARK.encode()
        return file.getvalue()

    def run(self, data: bytes, program: Program, inputs: Arrays) -> dict[str, npt.NDArray[Any]]:
        """By torch."""
        module = torch.export.load(io.BytesIO(data)).module()
        with torch.no_grad():
            found = module(*(torch.from_numpy(values) for values in inputs.values()))
        return {name: tensor.numpy() for name, tensor in zip(program.output_names, found, strict=True)}


class Onnx(Format):
    """ONNX, which many runtimes play in many languages."""

    def __init__(self) -> None:
        try:
            import onnxruntime
            import onnxscript  # noqa: F401 - torch's exporter needs it
        except ImportError as error:
            raise ConfigError.because("out", f"ONNX requires the exporter: {INSTALL}") from error
        self._session = onnxruntime.InferenceSession

    def make(self, program: Program, inputs: Arrays) -> bytes:
        """By torch's exporter."""
        with _silence():
            traced = _traced(program, inputs)
            made = torch.onnx.export(
                traced, input_names=program.input_names, output_names=program.output_names, dynamo=True
            )
        assert made is not None
        model = made.model_proto
        # It precedes the graph in the file.
        model.doc_string = MARK
        for node in model.graph.node:
            # Stack traces, with the paths of this installation.
            del node.metadata_props[:]
        data: bytes = model.SerializeToString()
        return data

    def run(self, data: bytes, program: Program, inputs: Arrays) -> dict[str, npt.NDArray[Any]]:
        """By onnxruntime, on the CPU."""
        session = self._session(data, providers=["CPUExecutionProvider"])
        return dict(zip(program.output_names, session.run(program.output_names, dict(inputs)), strict=True))


FORMATS: dict[str, type[Format]] = {".onnx": Onnx, ".pt2": TorchExport}

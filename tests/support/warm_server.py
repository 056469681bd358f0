"""What the server of warm.py does once for all its forks: it imports the commands and draws a first figure."""

import gc
import importlib
import tempfile
from pathlib import Path

import warm  # noqa: F401

from gala_analysis.__main__ import COMMANDS
from gala_analysis.style import drawing

for name in COMMANDS:
    importlib.import_module(f"gala_analysis.{name.replace('-', '_')}")
with tempfile.TemporaryDirectory() as folder, drawing(Path(folder) / "first.png"):
    pass
gc.freeze()
gc.set_threshold(50_000)

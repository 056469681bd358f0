"""Keyword arguments of an environment, as `--env-kwargs` gives them. Nothing in them is executed."""

from __future__ import annotations

import ast
import contextlib
import json
import re
import warnings
from typing import Any

from gala_mpi.errors import ConfigError

JSON_WORDS = {"true": True, "false": False, "null": None}
# Python takes these for numbers: 2024_01_05, 00, 0x1F, 4j. Underscores between thousands do mean a number.
LABEL = re.compile(r"[-+]?(?!\d{1,3}(?:_\d{3})+$)\d\w*")
# Text that only begins with brackets: [a-z]+, {id}.xml.
PATTERN = re.compile(r"[(\[{][^,:]*[)\]}].*[^)\]}]")


class _JsonWords(ast.NodeTransformer):
    """Lets JSON's constants stand beside Python's tuples."""

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return ast.Constant(JSON_WORDS[node.id]) if node.id in JSON_WORDS else node


def value_of(text: str) -> Any:
    """The value of JSON or of a Python literal; else the text itself.

    Raises ValueError if the text is in brackets and is neither: that is a typing error more often than a string.
    """
    with contextlib.suppress(ValueError, RecursionError):
        return json.loads(text)
    bare = text.strip()
    with contextlib.suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(bare, mode="eval").body
        # Python would read 3#a as 3 and a comment.
        if (ast.get_source_segment(bare, tree) == bare and not LABEL.fullmatch(bare)) or bare.startswith("("):
            return ast.literal_eval(_JsonWords().visit(tree))
    if bare.startswith(("(", "[", "{")) and not PATTERN.fullmatch(bare):
        raise ValueError("neither JSON nor a Python literal")
    return text


def keyword(text: str) -> tuple[str, Any]:
    """Name and value of key=value. Raises ConfigError."""
    name, equals, value = text.partition("=")
    if not equals or not name.isidentifier():
        raise ConfigError("env_kwargs", text, "key=value, such as gravity=-5")
    try:
        return name, value_of(value)
    except ValueError as error:
        remedy = f"check its brackets and quotes, or pass a string as '{name}=\"...\"'"
        raise ConfigError.because("env_kwargs", f"{name}: {value!r:.80} is {error}; {remedy}") from error

"""Names that are valid in Modelica, and in C. Local."""

from __future__ import annotations

import re
import unicodedata

# The keywords of Modelica 3.6, and the predefined names that cannot be declared again.
_WORDS = """
    algorithm and annotation block break class connect connector constant constrainedby der discrete each else elseif
    elsewhen encapsulated end enumeration equation expandable extends external false final flow for function if import
    impure in initial inner input loop model not operator or outer output package parameter partial protected public
    pure record redeclare replaceable return stream then true type when while within
    time Real Integer Boolean String
"""
KEYWORDS = frozenset(_WORDS.split())


def identifier(text: str) -> str:
    """The text in ASCII letters, digits and underscores: drum_p of "drum.p", observation_0 of "observation[0]"."""
    letters = "".join(one for one in unicodedata.normalize("NFKD", text) if not unicodedata.combining(one))
    name = re.sub(r"[^A-Za-z0-9_]+", "_", letters).strip("_")
    return name if name[:1].isalpha() else f"x_{name}".rstrip("_")

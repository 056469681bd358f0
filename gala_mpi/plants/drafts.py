"""What the drafts of task files share: TOML in which a plant's names stay text. Local."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

from gala_mpi.signals import printable


def joined(*sections: Iterable[str]) -> str:
    """The lines of all sections, with an empty one between them. No name can end a line or a comment."""
    return "\n\n".join("\n".join(map(printable, lines)) for lines in sections)


def as_key(name: str) -> str:
    """A name as a key, in quotes if it needs them."""
    return name if re.fullmatch("[A-Za-z0-9_-]+", name) else quoted(name)


def quoted(text: str) -> str:
    """A text as a string."""
    return json.dumps(text, ensure_ascii=False)

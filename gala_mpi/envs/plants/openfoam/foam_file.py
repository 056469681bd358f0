"""A reader of OpenFOAM's files, in ASCII or binary, plain or compressed. It runs none of their code. Local.

It follows `#include` and simple `$macros`. Whatever else would need OpenFOAM itself, such as `#calc`, stays a token,
so that such an entry is not taken for a number. Errors are ValueError and OSError.
"""

from __future__ import annotations

import gzip
import re
import zlib
from collections import ChainMap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from gala_mpi.envs.plants.tables import NUMBER

Array = npt.NDArray[Any]
# A value is a Dictionary, or a list of tokens: words, strings with their quotes, brackets and `Block`s.
Dictionary = dict[str, Any]

COMPONENTS = {"label": 1, "scalar": 1, "vector": 3, "sphericalTensor": 1, "symmTensor": 6, "tensor": 9}
DEEPEST = 32
INCLUDES = ("#include", "#includeIfPresent", "#sinclude")
_SKIPPED = rb"(?:\s+|//[^\n]*|/\*.*?\*/)*+"
TOKEN = re.compile(
    _SKIPPED
    + rb'(#\{.*?#\}|"(?:[^"\\]|\\.)*"|\$\{[^{}]*\}'
    # A word may hold parentheses, as div(phi,U) does.
    + rb'|[A-Za-z_](?:[^\s"{}()\[\];/]|/(?![/*])|\((?:[^\s();]|\([^\s();]*\))*\))*'
    + rb'|(?:[^\s"{}()\[\];/]|/(?![/*]))+|\S|\Z)',
    re.S,
)
END_OF_TUPLES = re.compile(rb"\)\s*\)")


@dataclass(frozen=True)
class Block:
    """A list of numbers or tuples, which is only converted on demand. `binary` is its numbers' type, or empty."""

    count: int
    components: int
    content: memoryview
    binary: str
    path: Path

    def array(self) -> Array:
        """Its values (count, components)."""
        try:
            if self.binary:
                values = np.frombuffer(self.content, self.binary)
            else:
                values = np.array(bytes(self.content).replace(b"(", b" ").replace(b")", b" ").split(), np.float64)
            return np.broadcast_to(values.reshape(-1, self.components), (self.count, self.components))
        except ValueError as error:
            raise ValueError(f"{self.path} has a damaged list of {self.count:,} values; write it again") from error


def exists(path: Path) -> bool:
    """Whether there is such a file, perhaps compressed."""
    return path.is_file() or compressed(path).is_file()


def compressed(path: Path) -> Path:
    """The name of the file if it is compressed."""
    return path.with_name(f"{path.name}.gz")


def content_of(path: Path) -> bytes:
    """The bytes of a file, or of its compressed form."""
    if path.is_file() or not compressed(path).is_file():
        return path.read_bytes()
    try:
        return gzip.decompress(compressed(path).read_bytes())
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise ValueError(f"{compressed(path)} is damaged ({error}); write it again") from error


def read_dictionary(path: Path) -> Dictionary:
    """The entries of a file, with its header under "FoamFile"."""
    reader = Reader(content_of(path), path)
    return {**reader.entries(), "FoamFile": reader.header}


def dictionaries(entries: Dictionary) -> dict[str, Dictionary]:
    """Those entries that are dictionaries."""
    return {key: value for key, value in entries.items() if isinstance(value, dict)}


def words(entries: Dictionary, key: str) -> list[str]:
    """An entry's tokens without its lists of numbers; empty if it is missing or a dictionary."""
    tokens = entries.get(key)
    return [token for token in tokens if isinstance(token, str)] if isinstance(tokens, list) else []


def word(entries: Dictionary, key: str) -> str:
    """The first of those without quotes, or the empty text."""
    return next(iter(words(entries, key)), "").strip('"')


def number(entries: Dictionary, key: str) -> float | None:
    """An entry that is one number, perhaps after its dimensions; otherwise None."""
    tokens = words(entries, key)
    is_number = tokens and tokens[-2:-1] in ([], ["]"]) and re.fullmatch(NUMBER, tokens[-1])
    return float(tokens[-1]) if is_number else None


def field_values(entries: Dictionary, key: str) -> Array | None:
    """An entry `uniform ...` as (1, components), or `nonuniform ...` as (count, components); otherwise None."""
    if word(entries, key) == "nonuniform" and isinstance(block := entries[key][-1], Block):
        return block.array()
    numbers = [token for token in words(entries, key)[1:] if token not in ("(", ")")]
    if word(entries, key) == "uniform" and numbers and all(re.fullmatch(NUMBER, one) for one in numbers):
        return np.array([numbers], np.float64)
    return None


class Reader:
    """A position in the `content` of the file `path`. It starts after the header."""

    def __init__(self, content: bytes, path: Path) -> None:
        self.content = content
        self.path = path
        self.position = 3 if content.startswith(b"\xef\xbb\xbf") else 0
        self.header: Dictionary = {}
        if self._peek() == "FoamFile":
            self.token()
            self.expect("{")
            self.header = self.entries()

    def token(self) -> str:
        """The next token, which is empty at the end."""
        found = TOKEN.match(self.content, self.position)
        assert found, "the pattern matches any character, and the end"
        self.position = found.end()
        return found[1].decode(errors="replace")

    def expect(self, pattern: str) -> str:
        """The next token, which must match."""
        token = self.token()
        if not re.fullmatch(pattern, token):
            raise self._error(f"{token[:20]!r} is unexpected" if token else "it ends too early")
        return token

    def entries(self, outer: ChainMap[str, Any] | None = None) -> Dictionary:
        """The entries up to a closing bracket or the end. Macros may name those of the `outer` scopes."""
        found: Dictionary = {}
        scopes = ChainMap(found) if outer is None else outer.new_child(found)
        if len(scopes.maps) > DEEPEST:
            raise self._error("dictionaries or #include are nested too deeply")
        while (key := self.token()) not in ("", "}", ")"):
            if key.startswith("#"):
                _merge(found, self._directive(key, scopes))
            elif key.startswith("$") and isinstance(inherited := scopes.get(key.strip("${}:")), dict):
                _merge(found, inherited)
            elif key != ";" and self._peek() == "{":
                self.token()
                _merge(found, {key: self.entries(scopes)})
            elif key != ";":
                found[key] = self._value(scopes)
        return found

    def block(self, kind: str) -> Block:
        """The list that follows: a count, and so many values of this `kind` of `COMPONENTS`."""
        count = int(self.expect("[0-9]+"))
        components = COMPONENTS[kind]
        binary = self._binary_type(kind)
        if count == 0 and self._peek() != "(":
            return Block(0, components, memoryview(b""), "", self.path)
        repeated = self.expect("[({]") == "{"
        begin = self.position
        if repeated:
            binary = ""
            end = self.content.find(b"}", begin)
        elif binary:
            end = begin + count * components * np.dtype(binary).itemsize
        elif count and kind not in ("label", "scalar"):
            closing = END_OF_TUPLES.search(self.content, begin)
            end = closing.end() - 1 if closing else -1
        else:
            end = self.content.find(b")", begin)
        self.position = end if 0 <= end < len(self.content) else len(self.content)
        self.expect("[)}]")
        return Block(count, components, memoryview(self.content)[begin:end], binary, self.path)

    def _binary_type(self, kind: str) -> str:
        if word(self.header, "format") != "binary":
            return ""
        architecture = word(self.header, "arch")
        order = ">" if "MSB" in architecture else "<"
        if kind == "label":
            return f"{order}i{8 if 'label=64' in architecture else 4}"
        return f"{order}f{4 if 'scalar=32' in architecture else 8}"

    def _peek(self) -> str:
        position = self.position
        token = self.token()
        self.position = position
        return token

    def _value(self, scopes: ChainMap[str, Any]) -> list[Any]:
        tokens: list[Any] = []
        depth = 0
        while (token := self.token()) != ";" or depth > 0:
            if not token:
                break
            depth += (token in "({") - (token in ")}")
            if token.startswith("List<") and token[5:-1] in COMPONENTS and self._peek().isdigit():
                tokens.append(self.block(token[5:-1]))
            elif token.startswith("$") and isinstance(known := scopes.get(token.strip("${}:")), list):
                tokens += known
            else:
                tokens.append(token)
        return tokens

    def _directive(self, name: str, scopes: ChainMap[str, Any]) -> Dictionary:
        if name in ("#if", "#ifeq"):
            raise self._error(f"only OpenFOAM can follow {name}; expand the file with foamDictionary -expand")
        argument = self.token()
        if name == "#includeFunc":
            depth = 0
            while depth > 0 or self._peek() == "(":
                token = self.expect(".+")
                depth += (token == "(") - (token == ")")
            return {argument: {}}
        included = self.path.parent / argument.strip('"')
        if name not in INCLUDES or not exists(included):
            return {}
        return Reader(content_of(included), included).entries(scopes)

    def _error(self, what: str) -> ValueError:
        line = self.content.count(b"\n", 0, self.position) + 1
        return ValueError(f"cannot read {self.path} at line {line}: {what}")


def _merge(entries: Dictionary, later: Dictionary) -> None:
    """As in OpenFOAM, a later entry replaces a value, and is merged into a dictionary."""
    for key, value in later.items():
        if isinstance(value, dict):
            merged = dict(entries[key]) if isinstance(entries.get(key), dict) else {}
            _merge(merged, value)
            entries[key] = merged
        else:
            entries[key] = value

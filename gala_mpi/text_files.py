"""The reader of text files that people write: presets, edge lists and the members files of job arrays. Local.

It reads UTF-8, UTF-16 and UTF-32, with or without a byte order mark, and LF, CRLF or CR line ends. Bytes of another
8-bit encoding are kept as surrogate escapes: they do no harm in a comment, and nothing is guessed about a value.

Shell scripts use `python -m gala_mpi.text_files < FILE`, which prints the text as UTF-8 with LF line ends.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from gala_mpi.exit_codes import EXIT_CONFIG, EXIT_OK
from gala_mpi.files import regular_file

LONGEST_LINE = 2**16
MOST_LINES = 2**22
LARGEST_PIPED_BYTES = 2**24
BOM = "\ufeff"
# UTF-32 first: its little-endian forms begin like those of UTF-16.
WIDE_ENCODINGS = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
NOT_TEXT = "it is not a text file; save it as plain text in UTF-8"


def read_lines(path: Path, largest_bytes: int) -> Iterator[str]:
    """The lines of a file, blank ones included, without their line ends. Only one line is in memory at a time.

    Raises OSError, and ValueError if the file is not text or exceeds `largest_bytes`, LONGEST_LINE or MOST_LINES.
    """
    with regular_file(path.resolve(), largest_bytes) as file:
        yield from _lines(file)


def excerpt(text: str, length: int = 80) -> str:
    """The start of a user's text, for a one-line message."""
    return text if len(text) <= length else f"{text[:length]}..."


def _lines(file: BinaryIO) -> Iterator[str]:
    encoding = _encoding(file.read(4))
    file.seek(0)
    with io.TextIOWrapper(file, encoding, "surrogateescape" if encoding == "utf-8" else "strict") as text:
        try:
            for number, whole in enumerate(iter(lambda: text.readline(LONGEST_LINE + 1), ""), start=1):
                line = whole.removesuffix("\n")
                if "\0" in line:
                    raise ValueError(NOT_TEXT)
                if len(line) > LONGEST_LINE:
                    raise ValueError(f"line {number} is longer than {LONGEST_LINE:,} characters: {excerpt(line, 40)!r}")
                if number > MOST_LINES:
                    raise ValueError(f"it has more than {MOST_LINES:,} lines")
                # Files joined by `cat` have a mark at the start of each part.
                yield line.lstrip(BOM)
        except UnicodeDecodeError as error:
            raise ValueError(NOT_TEXT) from error


def _encoding(start: bytes) -> str:
    """The encoding in which the first character is a byte order mark or ASCII, as it is in all formats read here."""
    for encoding in WIDE_ENCODINGS:
        first = start.decode(encoding, "replace")[:1]
        if first == BOM or "\0" < first < "\x7f":
            return encoding
    return "utf-8"


def main() -> int:
    """Copy standard input to standard output as UTF-8 with LF line ends; returns the exit code."""
    try:
        data = sys.stdin.buffer.read(LARGEST_PIPED_BYTES + 1)
        if len(data) > LARGEST_PIPED_BYTES:
            raise ValueError(f"it is larger than {LARGEST_PIPED_BYTES:,} bytes")
        text = "".join(f"{line}\n" for line in _lines(io.BytesIO(data)))
    except (OSError, ValueError) as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_CONFIG
    sys.stdout.buffer.write(text.encode(errors="surrogateescape"))
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(main())

"""Reads text files and standard input: strict UTF-8, without a byte order mark, up to a limit."""

from collections.abc import Iterator
from typing import IO

from dkv._host.files import FileError


class NotTextError(FileError):
    """The input is not UTF-8 text."""


def read_text(stream: IO[bytes], name: str, max_bytes: int) -> str:
    """Read a stream to its end, as text.

    Args:
        stream: The open file.
        name: How messages refer to the file.
        max_bytes: The size limit. At most one more byte is read.

    Raises:
        FileError: The file is too large, or is not UTF-8.
    """
    data = stream.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise FileError(f"{name} is too large: the limit is {max_bytes:,} bytes")
    return decode_text(data, name)


def read_lines(stream: IO[bytes], name: str, max_line_bytes: int) -> Iterator[str]:
    """Yield the lines of a stream as they arrive, without their line endings.

    Args:
        stream: The open file.
        name: How messages refer to the file.
        max_line_bytes: The size limit of each line, including its ending.

    Raises:
        FileError: A line is too long, or is not UTF-8.
    """
    for number, line in enumerate(iter(lambda: stream.readline(max_line_bytes + 1), b""), 1):
        if len(line) > max_line_bytes:
            raise FileError(
                f"line {number} of {name} is too long: the limit is {max_line_bytes:,} bytes"
            )
        yield decode_text(line, name, first_line=number).removesuffix("\n").removesuffix("\r")


def decode_text(data: bytes, name: str, *, first_line: int = 1) -> str:
    """Decode the contents of a text file, or its lines from `first_line` on.

    Raises:
        NotTextError: The data is not UTF-8. The message does not quote it, as it may be secret.
    """
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        valid_part = error.object[: error.start]
    else:
        # No text has a null byte, but UTF-16 is full of them, and may otherwise be valid UTF-8.
        if "\0" not in text:
            return text
        valid_part = data.partition(b"\0")[0]
    line = first_line + valid_part.count(b"\n")
    raise NotTextError(
        f"{name} is not UTF-8 text (line {line}); convert it to UTF-8 if it is in another "
        "encoding, such as Latin-1 or the UTF-16 of Windows PowerShell's `>`"
    )

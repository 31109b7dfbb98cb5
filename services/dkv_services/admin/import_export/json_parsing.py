"""Parse JSON text: one value on each line, or a document of many lines.

Lines are parsed as they arrive. A document is read whole.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Any

import msgspec

from dkv._input.text_files import decode_text, read_lines
from dkv._limits import MIB
from dkv_services.admin.import_export.source_items import SourceError

# The limit of a line, and of a document. The largest value fits, even if each byte is an escape.
MAX_JSON_BYTES = 100 * MIB
# The objects of a shorter text take little time and memory.
_MIN_LAZY_CHARS = 1 * MIB
_LISTING_FIELDS = ("kvs", "items")
_NOT_WHITE_SPACE = re.compile(r"\S")
_ERRORS = (msgspec.DecodeError, RecursionError)


class LazyArray:
    """A large array, whose entries are decoded as they are needed, or replaced by their error."""

    def __init__(self, entries: list[msgspec.Raw]) -> None:
        self._entries = entries

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[Any]:
        for entry in self._entries:
            try:
                yield msgspec.json.decode(entry)
            except _ERRORS as error:
                yield error


def parse_values(file: IO[bytes], name: str) -> Iterator[tuple[str, str, Any]]:
    """Yield each value's position, its line or "", and the value or the parser's error.

    Raises:
        SourceError: A document is invalid or too large.
        FileError: The text is not UTF-8, or a line is too long.
    """
    has_values = False
    for number, line in enumerate(read_lines(file, name, MAX_JSON_BYTES), 1):
        try:
            value = _decode(line)
            has_values = True
        except _ERRORS as error:
            if not line.strip():
                continue
            if not has_values and _begins_document(line.strip()):
                yield from _parse_document(_read_document(file, name, line, number), number)
                return
            value = error
        yield f"line {number}", line, value


def _decode(text: str) -> Any:
    if len(text) < _MIN_LAZY_CHARS:
        return msgspec.json.decode(text)
    value = msgspec.json.decode(text, type=list[msgspec.Raw] | dict[str, msgspec.Raw])
    if isinstance(value, list):
        return LazyArray(value)
    return {name: _decode_field(name, field) for name, field in value.items()}


def _decode_field(name: str, field: msgspec.Raw) -> Any:
    if name in _LISTING_FIELDS:
        with suppress(msgspec.ValidationError):
            return LazyArray(msgspec.json.decode(field, type=list[msgspec.Raw]))
    return msgspec.json.decode(field)


def _begins_document(line: str) -> bool:
    """Tell the start of a document from a broken line: it ends early, or another object follows."""
    if not line.startswith("{"):
        return line.startswith("[")
    try:
        json.loads(line)
    except (ValueError, RecursionError) as error:
        return isinstance(error, json.JSONDecodeError) and line[error.pos :][:1] in ("", "{")
    return False


def _read_document(file: IO[bytes], name: str, first_line: str, number: int) -> str:
    remaining_bytes = MAX_JSON_BYTES - len(first_line.encode()) - 1
    rest = file.read(remaining_bytes + 1)
    if len(rest) > remaining_bytes:
        raise SourceError(
            f"a JSON document may have at most {MAX_JSON_BYTES // MIB} MiB; split it, or use JSON "
            "lines, with one key on each line"
        )
    return f"{first_line}\n{decode_text(rest, name, first_line=number + 1)}"


def _parse_document(text: str, first_line: int) -> list[tuple[str, str, Any]]:
    """Parse a value, or several in a row, as `jq` prints them."""
    with suppress(*_ERRORS):
        return [("object 1", "", _decode(text))]
    decoder = json.JSONDecoder()
    values: list[tuple[str, str, Any]] = []
    end = 0
    while start := _NOT_WHITE_SPACE.search(text, end):
        try:
            value, end = decoder.raw_decode(text, start.start())
        except json.JSONDecodeError as error:
            position = f"line {first_line + error.lineno - 1}, column {error.colno}"
            raise SourceError(f"invalid or truncated JSON at {position}: {error.msg}") from None
        except ValueError, RecursionError:
            raise SourceError("the JSON is nested too deeply, or has a huge number") from None
        values.append((f"object {len(values) + 1}", "", value))
    return values

"""The file format of `dkvctl export` and `dkvctl import`: keys and values as JSON lines.

Owns: what a line holds, and the check that an export is complete.

    {"dkv_export": 1, "revision": 17}
    {"key": "a", "value": "1"}
    {"key": {"base64": "/w=="}, "value": ""}
    {"dkv_export_end": 1, "keys": 2, "blake2b": "…"}    hash of the lines between, without line ends

Lines from elsewhere, such as `dkvctl list -o jsonl`, have no first and last line of this kind. They
are imported as they are, without a check that all are there. A file may hold several exports.
"""

import json
from collections.abc import Iterator
from hashlib import blake2b
from typing import IO, Any, NamedTuple

from dkv.formatting.json_values import bytes_from_json, dump_json

_BEGIN = "dkv_export"
_END = "dkv_export_end"
_FORMAT = 1
_DIGEST_BYTES = 16
_CHARACTERS_PER_BYTE = 6  # in JSON, at most


_CUT_SHORT = "this export was cut short: its last line is missing"
_CHANGED = (
    "the lines of this export were changed or are incomplete. If you changed them on purpose, "
    "delete the first and the last line"
)


class SizeLimits(NamedTuple):
    """The cluster's limits for a key and a value."""

    key_bytes: int
    value_bytes: int


class KeyValue(NamedTuple):
    """A key to import."""

    key: bytes
    value: bytes


class SkippedItem(NamedTuple):
    """A line or file that is not imported, and the reason."""

    name: str
    why: str


class ExportProblem(NamedTuple):
    """Ends the reading: the reason why the lines are incomplete or were changed."""

    why: str


class _Sum:
    """Counts and hashes the lines of an export."""

    def __init__(self) -> None:
        self.keys = 0
        self._hash = blake2b(digest_size=16)

    def add(self, line: bytes, *more: bytes) -> None:
        """Add a line, in one piece or several. Its line end is ignored."""
        self.keys += 1
        for part in (line, *more):
            self._hash.update(part.strip(b"\r\n"))

    def fields(self) -> dict[str, Any]:
        """What the last line of an export says about its lines."""
        return {"keys": self.keys, "blake2b": self._hash.hexdigest()}


# -- writing -------------------------------------------------------------------------------------
class ExportWriter:
    """Writes an export to an open file. It is complete when `finish` has returned."""

    def __init__(self, file: IO[bytes], revision: int) -> None:
        self._file = file
        self._sum = _Sum()
        self._write({_BEGIN: _FORMAT, "revision": revision})

    @property
    def keys(self) -> int:
        return self._sum.keys

    def add(self, key: bytes, value: bytes) -> None:
        self._sum.add(self._write({"key": key, "value": value}))

    def finish(self) -> None:
        self._write({_END: _FORMAT, **self._sum.fields()})

    def _write(self, fields: dict[str, Any]) -> bytes:
        line = dump_json(fields).encode() + b"\n"
        self._file.write(line)
        return line


# -- reading -------------------------------------------------------------------------------------
def read_lines(
    file: IO[bytes], prefix: bytes, limits: SizeLimits
) -> Iterator[KeyValue | SkippedItem | ExportProblem]:
    """Read lines of {"key": ..., "value": ...}; other fields are ignored. `prefix` is added before
    each key."""
    longest = _CHARACTERS_PER_BYTE * (limits.key_bytes + limits.value_bytes) + 1024
    export: _Sum | None = None  # of the one that has begun
    number = 0
    while line := file.readline(longest):
        number += 1
        is_long = len(line) == longest and not line.endswith(b"\n")
        rest = list(_rest(file, longest)) if is_long else []
        fields = None if is_long else _load(line)
        if isinstance(fields, dict) and (_BEGIN in fields or _END in fields):
            flaw = _judge(export, fields)
            if flaw:
                yield ExportProblem(flaw)
                return
            export = _Sum() if _BEGIN in fields else None
        elif line.strip():
            if export is not None:
                export.add(line, *rest)
            if is_long:
                why = "too long to be a key and a value within the limits"
                yield SkippedItem(f"line {number}", why)
            else:
                yield _pair(f"line {number}", fields, prefix, limits)
    if export is not None:
        yield ExportProblem(_CUT_SHORT)
    elif not number:
        yield ExportProblem("it is empty")


def _rest(file: IO[bytes], longest: int) -> Iterator[bytes]:
    """The remaining parts of a line whose beginning was read."""
    while part := file.readline(longest):
        yield part
        if part.endswith(b"\n"):
            return


def _load(line: bytes) -> Any:
    """The parsed line; None if it is not JSON."""
    try:
        return json.loads(line)
    except (ValueError, RecursionError):
        return None


def _judge(export: _Sum | None, fields: dict[str, Any]) -> str:
    """The problem that the first or last line of an export shows; empty if there is none."""
    if fields.get(_BEGIN, fields.get(_END)) != _FORMAT:
        return "this export was made by a newer version of dkv: use that version to import it"
    if _BEGIN in fields:
        return "" if export is None else _CUT_SHORT
    if export is None:
        return "this is only the end of an export: its first lines are missing"
    expected = {name: fields.get(name) for name in export.fields()}
    if expected == export.fields():
        return ""
    return f"{_CHANGED} (it had {expected['keys']} keys)"


def _pair(name: str, fields: Any, prefix: bytes, limits: SizeLimits) -> KeyValue | SkippedItem:
    if not isinstance(fields, dict) or not {"key", "value"} <= set(fields):
        return SkippedItem(name, 'not a JSON object with "key" and "value"')
    try:
        pair = KeyValue(prefix + bytes_from_json(fields["key"]), bytes_from_json(fields["value"]))
    except ValueError:
        return SkippedItem(name, 'key and value must each be a string, or {"base64": "..."}')
    if why := size_problem(pair, limits):
        return SkippedItem(name, why)
    return pair if pair.key else SkippedItem(name, "its key is empty")


def size_problem(pair: KeyValue, limits: SizeLimits) -> str:
    """Which limit the key or its value exceeds, in words; empty if none."""
    for what, size, most in (
        ("key", len(pair.key), limits.key_bytes),
        ("value", len(pair.value), limits.value_bytes),
    ):
        if size > most:
            return f"its {what} has {size} bytes, and the limit is {most}"
    return ""

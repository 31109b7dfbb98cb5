"""The file format of `dkvctl export` and `dkvctl import`: keys and values as JSON lines.

    {"dkv_export": 1, "revision": 17}
    {"key": "a", "value": "1"}
    {"key": {"base64": "/w=="}, "value": ""}
    {"dkv_export_end": 1, "keys": 2, "blake2b": "…"}

The trailer has the count and the hash of the data lines, excluding line endings, so a reader can
detect a truncated or modified export. A file may contain several exports.

Data lines without a header and trailer, such as the output of `dkvctl list -o jsonl`, are accepted
without that check.
"""

import json
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import IO, Any, NamedTuple

from dkv_services.formatting.json_values import bytes_from_json, dump_json

_HEADER_FIELD = "dkv_export"
_TRAILER_FIELD = "dkv_export_end"
_FORMAT_VERSION = 1
_DIGEST_BYTES = 16
_MAX_CHARS_PER_BYTE = 6  # The worst case in JSON is an escape such as \u0000.


_TRUNCATED_MESSAGE = "the export is truncated (its final checksum line is missing)"
_MODIFIED_MESSAGE = "checksum mismatch; the export is incomplete or has been modified"
_CONSUL_MESSAGE = (
    "this looks like a Consul export, whose values are in Base64; convert the original export with "
    "`jq -c '.[] | {key, value: {base64: .value}}'`"
)


class SizeLimits(NamedTuple):
    """The cluster's maximum key size and value size."""

    key_bytes: int
    value_bytes: int


class KeyValue(NamedTuple):
    """A key to import."""

    key: bytes
    value: bytes


class SkippedItem(NamedTuple):
    """An input that cannot be imported. The import continues without it.

    Attributes:
        name: The line, file or key, escaped for display.
        reason: Why it is skipped.
    """

    name: str
    reason: str


class ExportProblem(NamedTuple):
    """A problem with the file as a whole, such as truncation. Reading stops here."""

    reason: str


class _Checksum:
    """Counts and hashes the lines of an export."""

    def __init__(self) -> None:
        self.key_count = 0
        self._hash = blake2b(digest_size=_DIGEST_BYTES)

    def add(self, chunks: Iterable[bytes]) -> None:
        """Add one line, which may be split into chunks. The line ending is ignored."""
        self.key_count += 1
        for chunk in chunks:
            self._hash.update(chunk.strip(b"\r\n"))

    def fields(self) -> dict[str, Any]:
        """Return the count and the hash as they appear in the trailer."""
        return {"keys": self.key_count, "blake2b": self._hash.hexdigest()}


# -- writing -------------------------------------------------------------------------------------
class ExportWriter:
    """Writes an export to an open file. It is complete when `finish` has returned."""

    def __init__(self, file: IO[bytes], revision: int) -> None:
        self._file = file
        self._checksum = _Checksum()
        self._write({_HEADER_FIELD: _FORMAT_VERSION, "revision": revision})

    @property
    def key_count(self) -> int:
        """The number of keys written so far."""
        return self._checksum.key_count

    def add(self, key: bytes, value: bytes) -> None:
        """Write one key and its value."""
        self._checksum.add([self._write({"key": key, "value": value})])

    def finish(self) -> None:
        """Write the trailer."""
        self._write({_TRAILER_FIELD: _FORMAT_VERSION, **self._checksum.fields()})

    def _write(self, fields: dict[str, Any]) -> bytes:
        line = dump_json(fields).encode() + b"\n"
        self._file.write(line)
        return line


# -- reading -------------------------------------------------------------------------------------
def read_lines(
    file: IO[bytes], prefix: bytes, limits: SizeLimits
) -> Iterator[KeyValue | SkippedItem | ExportProblem]:
    """Parse JSON lines with the fields "key" and "value". Other fields are ignored.

    Outside an export, a line in Consul's format is skipped, because its value is still encoded.

    Args:
        file: The input stream.
        prefix: Prepended to every key.
        limits: Larger keys and values are skipped.

    Yields:
        A `KeyValue` or `SkippedItem` per data line, and a final `ExportProblem` if the file is
        empty or fails verification.
    """
    max_line_bytes = _MAX_CHARS_PER_BYTE * (limits.key_bytes + limits.value_bytes) + 1024
    checksum: _Checksum | None = None  # Set between a header and its trailer.
    line_number = 0
    while line := file.readline(max_line_bytes):
        line_number += 1
        if len(line) == max_line_bytes and not line.endswith(b"\n"):
            # The line may not fit into memory. Hashing consumes it, even outside an export.
            (checksum or _Checksum()).add(chain([line], _read_rest_of_line(file, max_line_bytes)))
            reason = "line is too long for the cluster's key and value size limits"
            yield SkippedItem(f"line {line_number}", reason)
            continue
        fields = _parse_json(line)
        if isinstance(fields, dict) and (_HEADER_FIELD in fields or _TRAILER_FIELD in fields):
            problem = _validate_boundary(checksum, fields)
            if problem:
                yield ExportProblem(problem)
                return
            checksum = _Checksum() if _HEADER_FIELD in fields else None
        elif checksum is None and _is_from_consul(fields):
            yield SkippedItem(f"line {line_number}", _CONSUL_MESSAGE)
        elif line.strip():
            if checksum is not None:
                checksum.add([line])
            yield _parse_key_value(f"line {line_number}", fields, prefix, limits)
    if checksum is not None:
        yield ExportProblem(_TRUNCATED_MESSAGE)
    elif not line_number:
        yield ExportProblem("the input is empty")


def _read_rest_of_line(file: IO[bytes], max_line_bytes: int) -> Iterator[bytes]:
    """Yield the remaining chunks of a partly read line."""
    while chunk := file.readline(max_line_bytes):
        yield chunk
        if chunk.endswith(b"\n"):
            return


def _parse_json(line: bytes) -> Any:
    """Return the parsed line, or None if it is not valid JSON."""
    try:
        return json.loads(line)
    except (ValueError, RecursionError):
        return None


def _is_from_consul(fields: Any) -> bool:
    """Return whether a line is an entry of `consul kv export` whose value is not yet converted."""
    return (
        isinstance(fields, dict)
        and fields.keys() == {"key", "flags", "value"}
        and isinstance(fields["value"], str)
    )


def _validate_boundary(checksum: _Checksum | None, fields: dict[str, Any]) -> str:
    """Validate a header or trailer against the lines before it. Return the problem, or ""."""
    if fields.get(_HEADER_FIELD, fields.get(_TRAILER_FIELD)) != _FORMAT_VERSION:
        return "the export was created by a newer version of dkv; use that version to import it"
    if _HEADER_FIELD in fields:
        return "" if checksum is None else _TRUNCATED_MESSAGE
    if checksum is None:
        return "the export is incomplete (its header line is missing)"
    expected = {name: fields.get(name) for name in checksum.fields()}
    if expected == checksum.fields():
        return ""
    return (
        f"{_MODIFIED_MESSAGE} (it originally had {expected['keys']} keys). If you edited it on "
        "purpose, delete its first and last lines to skip this check"
    )


def _parse_key_value(
    name: str, fields: Any, prefix: bytes, limits: SizeLimits
) -> KeyValue | SkippedItem:
    if not isinstance(fields, dict) or not {"key", "value"} <= set(fields):
        return SkippedItem(name, 'expected a JSON object with "key" and "value" fields')
    try:
        pair = KeyValue(prefix + bytes_from_json(fields["key"]), bytes_from_json(fields["value"]))
    except ValueError:
        return SkippedItem(name, 'key and value must each be a string, or {"base64": "..."}')
    if reason := _size_problem(pair, limits):
        return SkippedItem(name, reason)
    return pair if pair.key else SkippedItem(name, "key is empty")


def _size_problem(pair: KeyValue, limits: SizeLimits) -> str:
    """Return a message if the key or the value exceeds its limit, or "" otherwise."""
    for field, size, limit in (
        ("key", len(pair.key), limits.key_bytes),
        ("value", len(pair.value), limits.value_bytes),
    ):
        if size > limit:
            return f"{field} is too large ({size} bytes; the limit is {limit})"
    return ""

"""The file format of `dkvctl export`: keys and values as JSON lines.

    {"dkv_export": 1, "revision": 17, "prefix": ""}
    {"key": "a", "value": "1"}
    {"key": {"base64": "/w=="}, "value": ""}
    {"dkv_export_end": 1, "keys": 2, "blake2b": "…"}

The trailer has the count and the hash of the data lines, excluding line endings, so a reader can
detect a truncated or modified export. A file may contain several exports. The header's prefix is
optional. It tells `dkvctl apply` whether the export covers the prefix to deploy.
"""

from hashlib import blake2b
from typing import IO, Any

from dkv_services.admin.import_export.source_items import SourceError
from dkv_services.formatting.json_values import JsonObject, dump_bytes, dump_json

_HEADER_FIELD = "dkv_export"
_TRAILER_FIELD = "dkv_export_end"
_FORMAT_VERSION = 1
_DIGEST_BYTES = 16


class _Checksum:
    """Counts and hashes the lines of an export."""

    def __init__(self) -> None:
        self.key_count = 0
        self._hash = blake2b(digest_size=_DIGEST_BYTES)

    def add(self, line: bytes) -> None:
        """Add one line. White space around it is ignored."""
        self.key_count += 1
        self._hash.update(line.strip())

    def fields(self) -> JsonObject:
        """Return the count and the hash as they appear in the trailer."""
        return {"keys": self.key_count, "blake2b": self._hash.hexdigest()}


class ExportWriter:
    """Writes an export to an open file. It is complete when `finish` has returned."""

    def __init__(self, file: IO[bytes], revision: int, prefix: bytes) -> None:
        self._file = file
        self._checksum = _Checksum()
        self._write({_HEADER_FIELD: _FORMAT_VERSION, "revision": revision, "prefix": prefix})

    @property
    def key_count(self) -> int:
        """The number of keys written so far."""
        return self._checksum.key_count

    def add(self, key: bytes, value: bytes) -> None:
        """Write one key and its value."""
        line = f'{{"key": {dump_bytes(key)}, "value": {dump_bytes(value)}}}\n'.encode()
        self._file.write(line)
        self._checksum.add(line)

    def finish(self) -> None:
        """Write the trailer."""
        self._write({_TRAILER_FIELD: _FORMAT_VERSION, **self._checksum.fields()})

    def _write(self, fields: JsonObject) -> None:
        self._file.write(dump_json(fields).encode() + b"\n")


def is_boundary(fields: Any) -> bool:
    """Return whether a parsed line is the header or the trailer of an export."""
    return isinstance(fields, dict) and (_HEADER_FIELD in fields or _TRAILER_FIELD in fields)


class ExportChecker:
    """Verifies the exports in a file. Its methods raise `SourceError` if one is damaged.

    Attributes:
        header: The header of the export that is being read, or None outside an export.
    """

    def __init__(self) -> None:
        self.header: JsonObject | None = None
        self._checksum = _Checksum()

    def add_boundary(self, fields: JsonObject) -> None:
        """Begin an export at its header, or check it against its trailer."""
        if fields.get(_HEADER_FIELD, fields.get(_TRAILER_FIELD)) != _FORMAT_VERSION:
            raise SourceError(
                "the export was created by a newer version of dkv; use that version to import it"
            )
        if _HEADER_FIELD in fields:
            self.finish()
            self.header = fields
            self._checksum = _Checksum()
            return
        if self.header is None:
            raise SourceError("the export is incomplete (its header line is missing)")
        self.header = None
        if any(fields.get(name) != value for name, value in self._checksum.fields().items()):
            raise SourceError(
                "checksum mismatch; the export is incomplete or has been modified (it originally "
                f"had {dump_json(fields.get('keys')):.20} keys). If you edited it on purpose, "
                "delete its first and last lines to skip this check"
            )

    def add_entry(self, line: str, fields: Any) -> None:
        """Record what is between the header and the trailer, as text and parsed."""
        if not line.lstrip().startswith('{"key": ') and isinstance(fields, dict):
            # A tool such as jq has changed the layout, so restore the line that was hashed.
            line = dump_json({name: fields.get(name) for name in ("key", "value")})
        self._checksum.add(line.encode())

    def finish(self) -> None:
        """Check that the last export has ended."""
        if self.header is not None:
            raise SourceError("the export is truncated (its final checksum line is missing)")

"""Write, read and verify backup files.

Files are opened by the caller. The format:

    dkv-backup 2\\n
    record…      kind (1 byte), length (4), content, CRC-32 of these (4); big-endian

    1  head      the first record. A msgpack map: the fields of `Origin`
    2  versions  consecutive versions, packed as columns (`dkv/kv/version.py`)
    3  end       the last record. A msgpack map: the number of versions, and the BLAKE2b hash
                 (32 bytes) of everything before this record

The CRC of a record shows where a file is damaged. The hash proves that nothing was changed, moved
or left out. The sum of the ids (`row_sum`) shows that the file has the versions that the store
had at that entry.

A backup with leases has format 3 and is otherwise the same. Older versions refuse it; they would
restore its leased keys for ever. For the same reason, one with grants or revocations has format 4.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import IO, Any, NamedTuple, cast
from zlib import crc32

from dkv.errors import Misconfigured
from dkv.ids import BACKUP_DIGEST_BYTES
from dkv.kv.access import unpack_access
from dkv.kv.key_index import is_live
from dkv.kv.keys import Keys, VersionChainError
from dkv.kv.reads.backup import ACCESS_LIMIT
from dkv.kv.revision_gaps import Gap, merge_gaps
from dkv.kv.store import SUM_MASK
from dkv.kv.version import Version, last_compacted_id, pack_versions, unpack_versions
from dkv.limits import MAX_LEASE_ID, MAX_LEASE_TTL_MS, MAX_SUB_REVISIONS, MIB, ClusterLimits
from dkv.packing import pack, unpack

FORMAT = 4
_WITHOUT_ACCESS = 3
_WITHOUT_LEASES = 2
_MAGIC = b"dkv-backup "
_LINE_BYTES_MAX = 32
_RECORD_BYTES_MAX = 64 * MIB
_FRAME = struct.Struct(">BI")
_CRC = struct.Struct(">I")
_HEAD = 1
_VERSIONS = 2
_END = 3


class BackupError(Misconfigured):
    """The file is not a backup, is damaged, cut short or of a newer format, or its versions are not
    those that the store had."""


class BackupHeader(NamedTuple):
    """The cluster and the moment that a backup is of. The field names are the keys in the file.

    `index` and `term` are those of the last entry that the store had applied, `revision` is the
    store's after it. `row_sum` is as in `Meta`. `sessions` is their number; sessions end with their
    cluster and are not saved. `wall` is when the backup began (Unix ms). `leases` has id, TTL in ms
    and owner of each lease with keys. `access` is the packed record of grants and revocations;
    empty if the cluster has none. `gaps` are the revisions that clients may know from a lost
    history (`dkv.kv.revision_gaps`); 0.4 neither writes nor reads them."""

    cluster: bytes
    index: int
    term: int
    revision: int
    compacted: int
    row_sum: int
    state_hash: int
    sessions: int
    limits: ClusterLimits
    wall: int
    leases: tuple[tuple[int, int, str], ...] = ()
    access: bytes = b""
    gaps: tuple[Gap, ...] = ()

    @property
    def format(self) -> int:
        """The oldest format whose readers restore all of it."""
        return FORMAT if self.access else _WITHOUT_ACCESS if self.leases else _WITHOUT_LEASES

    def pack(self) -> bytes:
        fields = self._asdict() | {"limits": self.limits._asdict()}
        return pack(fields)


def parse_header(fields: Mapping[str, Any], wall: int = 0) -> BackupHeader:
    """Read an `Origin` from a map: from a node's reply, which lacks `wall`, or from a file's head.

    Unknown fields come from a newer version and are ignored. Unknown limits are an error, because
    limits decide what a command means. Raises KeyError, TypeError or ValueError."""
    known: dict[str, Any] = {"wall": wall}
    known |= {name: fields[name] for name in BackupHeader._fields if name in fields}
    limits = dict(fields["limits"])
    limits.pop(ACCESS_LIMIT, None)
    known["limits"] = ClusterLimits(**limits)
    known["leases"] = tuple(_lease_of(*lease) for lease in fields.get("leases", ()))
    known["gaps"] = tuple(Gap(*pair) for pair in fields.get("gaps", ()))
    header = BackupHeader(**known)
    for value, (name, kind) in zip(header, BackupHeader.__annotations__.items(), strict=True):
        if name not in ("leases", "gaps") and type(value) is not kind:
            raise TypeError(f"{value!r} is not of type {kind.__name__}")
    for first, last in header.gaps:
        if not (type(first) is type(last) is int and 0 < first <= last <= header.revision):
            raise ValueError("a revision gap is malformed")
    unpack_access(header.access)
    return header


def _lease_of(lease: Any, ttl_ms: Any, owner: Any, *_later: Any) -> tuple[int, int, str]:
    is_typed = type(lease) is type(ttl_ms) is int and type(owner) is str
    if not (is_typed and 0 < lease <= MAX_LEASE_ID and 0 < ttl_ms <= MAX_LEASE_TTL_MS):
        raise ValueError("a lease is malformed")
    return lease, ttl_ms, owner


class BackupSummary(NamedTuple):
    """Summary of a backup that was read to its end and verified. `tick` is the cluster time (ms) of
    its last version. `row_sum` is as in `Meta`. `orphans` are the keys whose lease is not in the
    backup; a restored cluster deletes them.
    `gaps` are those of `header` and those that the versions show, unless they are compacted."""

    header: BackupHeader
    row_sum: int
    versions: int
    keys: int
    cluster_time_ms: int
    size: int  # bytes of the file
    digest: bytes
    orphans: tuple[bytes, ...] = ()
    gaps: tuple[Gap, ...] = ()


# -- writing -------------------------------------------------------------------------------------
def pack_backup(header: BackupHeader, parts: Iterable[list[Version]]) -> Iterator[bytes]:
    """Yield the first line of a backup, and then each record. No part may be empty."""
    start = _MAGIC + b"%d\n" % header.format
    head = _pack_record(_HEAD, header.pack())
    digest = blake2b(start + head, digest_size=BACKUP_DIGEST_BYTES)
    count = 0
    yield from (start, head)
    for versions in parts:
        record = _pack_record(_VERSIONS, pack_versions(versions))
        digest.update(record)
        count += len(versions)
        yield record
    yield _pack_record(_END, pack({"versions": count, "hash": digest.digest()}))


def _pack_record(kind: int, content: bytes) -> bytes:
    framed = _FRAME.pack(kind, len(content)) + content
    return framed + _CRC.pack(crc32(framed))


# -- reading -------------------------------------------------------------------------------------
class BackupReader:
    """Reads a backup from the beginning of an open file. `name` stands for the file in errors.

    `header` is known at once. Hash and sum are verified at the end of `versions`."""

    def __init__(self, file: IO[bytes], name: str) -> None:
        self._file = file
        self._name = name
        self._hash = blake2b(digest_size=BACKUP_DIGEST_BYTES)
        self.offset = 0
        self.digest = b""
        self._read_first_line()
        kind, content = self._record()
        if kind != _HEAD:
            raise self._error("its first record is not a head")
        try:
            head = unpack(content)
            self.header = parse_header(head)
            self.knows_leases = "leases" in head  # optional in format 2
        except (ValueError, TypeError, KeyError) as error:
            message = (
                f"its head cannot be read ({error}); a newer version of dkv may have written it"
            )
            raise self._error(message) from error

    def _read_first_line(self) -> None:
        line = self._file.readline(_LINE_BYTES_MAX)
        number = line.removeprefix(_MAGIC).removesuffix(b"\n")
        if not line.startswith(_MAGIC) or not line.endswith(b"\n") or not number.isdigit():
            raise BackupError(f"{self._name} is not a dkv backup, or its beginning is damaged")
        if int(number) == 1:
            raise BackupError(
                f"{self._name} has format 1, which this version of dkv no longer reads: restore it "
                "with dkv 0.4, start that node, and run `dkvctl snapshot save`"
            )
        if not _WITHOUT_LEASES <= int(number) <= FORMAT:
            raise BackupError(
                f"{self._name} has format {int(number)}, and this version of dkv reads up to "
                f"{FORMAT}: use the version that saved it, or a newer one"
            )
        self._advance(line)

    def versions(self) -> Iterator[list[Version]]:
        """Yield the versions, a few hundred KiB at a time. Raises `BackupError` if the file is
        damaged."""
        count = row_sum = 0
        while True:
            before = self._hash.digest()
            kind, content = self._record()
            found = self._unpack(kind, content)
            if kind == _END:
                break
            versions, part = found
            count += len(versions)
            row_sum += part
            yield versions
        if found.get("versions") != count or found.get("hash") != before:
            raise self._error("its hash does not match its content: it was changed")
        if self._file.read(1):
            raise self._error(f"data follows its end, at byte {self.offset}")
        if row_sum & SUM_MASK != self.header.row_sum:
            raise BackupError(
                f"the versions are not those that the store had at entry {self.header.index}: "
                "their sum differs, so some are missing or changed"
            )
        self.digest = before

    def _unpack(self, kind: int, content: bytes) -> Any:
        """Return (versions, their part of `row_sum`), or the map of the last record."""
        if kind not in (_VERSIONS, _END):
            raise self._error(f"a record is of an unknown kind ({kind})")
        try:
            return dict(unpack(content)) if kind == _END else _read_columns(content)
        except (ValueError, TypeError, LookupError) as error:
            raise self._error("a record cannot be read") from error

    def _record(self) -> tuple[int, bytes]:
        where = self.offset
        frame = self._file.read(_FRAME.size)
        if len(frame) < _FRAME.size:
            raise self._cut_short(where)
        kind, size = _FRAME.unpack(frame)
        if size > _RECORD_BYTES_MAX:
            raise self._damaged(where)
        rest = self._file.read(size + _CRC.size)
        if len(rest) < size + _CRC.size:
            raise self._cut_short(where)
        content = rest[:size]
        if _CRC.unpack(rest[size:])[0] != crc32(content, crc32(frame)):
            raise self._damaged(where)
        self._advance(frame + rest)
        return kind, content

    def _advance(self, data: bytes) -> None:
        self._hash.update(data)
        self.offset += len(data)

    # -- errors ----------------------------------------------------------------------------------
    def _error(self, message: str) -> BackupError:
        return BackupError(f"{self._name}: {message}. Use another backup")

    def _damaged(self, where: int) -> BackupError:
        return self._error(f"it is damaged in the record at byte {where}")

    def _cut_short(self, where: int) -> BackupError:
        message = (
            f"it ends within the record at byte {where}: it was cut short, or is damaged there"
        )
        return self._error(message)


def _read_columns(content: bytes) -> tuple[list[Version], int]:
    versions = unpack_versions(content)
    return versions, sum([version.id for version in versions])


class _GapFinder:
    """Finds the jumps of earlier restores, including those that 0.4 did not record.

    From the compacted revision on, every revision has a version, except in a gap and right after
    it, where the restored cluster began.
    """

    def __init__(self, header: BackupHeader) -> None:
        self._origin = header
        # A watcher that resumes at the compacted revision has seen the one before it.
        self._expected = max(header.compacted - 1, 1)
        self._gaps = [gap for gap in header.gaps if gap.last >= self._expected]

    def add(self, revision: int) -> None:
        """Note the revision of the next version."""
        if revision > self._expected + 1:
            self._gaps.append(Gap(self._expected, revision - 2))
        if revision >= self._expected:
            self._expected = revision + 1

    def finish(self) -> tuple[Gap, ...]:
        self.add(self._origin.revision + 1)
        return merge_gaps(self._gaps)


def verify_backup(reader: BackupReader) -> BackupSummary:
    """Read the whole backup and verify the hash, the sum and the order of its versions. Raises
    `BackupError`."""
    header = reader.header
    keys = Keys()
    versions = tick = 0
    gap_finder = _GapFinder(header)
    try:
        for found in reader.versions():
            keys.load(found, last_compacted_id(header.compacted))
            versions = versions + len(found)
            tick = found[-1].cluster_time_ms
            for version in found:
                gap_finder.add(version.id // MAX_SUB_REVISIONS)
    except (VersionChainError, ValueError, TypeError, OverflowError) as error:
        raise BackupError(f"its versions cannot be those of a store: {error}") from error
    if keys.last_loaded_id // MAX_SUB_REVISIONS > header.revision:
        raise BackupError(f"it has versions beyond its revision, {header.revision}")
    leases = {lease for lease, _ttl_ms, _owner in header.leases}
    orphans = tuple(
        sorted(k for k, lease in keys.leased.lease_by_key.items() if lease not in leases)
    )
    if orphans and not reader.knows_leases:
        raise BackupError("it lacks the leases of its keys: save it with dkvctl 0.3 or newer")
    live = sum(is_live(latest) for _key, latest in keys.index.items())
    size = reader.offset
    gaps = gap_finder.finish()
    return BackupSummary(
        header, keys.id_sum, versions, live, tick, size, reader.digest, orphans, gaps
    )


# -- saving --------------------------------------------------------------------------------------
def save_backup(
    file: IO[bytes], header: BackupHeader, parts: Iterable[list[Version]]
) -> BackupSummary:
    """Write a backup, and `examine` its bytes meanwhile, also if `file` is a pipe. So this returns
    only if the file can be restored; else it raises `BackupError`. No part may be empty."""
    saving = cast(IO[bytes], _Tee(pack_backup(header, parts), file))
    try:
        return verify_backup(BackupReader(saving, "the backup"))
    except BackupError as error:
        message = f"no backup was saved, because it could not be restored ({error})"
        advice = "Run `dkvctl check hash`, and save from one node with --endpoint ADDRESS --pin"
        raise BackupError(f"{message}. {advice}") from error


class _Tee:
    """Reads as the pieces of a backup, and writes each into `file` when it is first needed."""

    def __init__(self, pieces: Iterator[bytes], file: IO[bytes]) -> None:
        self._pieces = pieces
        self._file = file
        self._unread = b""

    def read(self, size: int) -> bytes:
        """No read of a `BackupReader` spans two pieces."""
        if not self._unread:
            self._unread = next(self._pieces, b"")
            self._file.write(self._unread)
        data = self._unread[:size]
        self._unread = self._unread[size:]
        return data

    readline = read  # the first line is a piece

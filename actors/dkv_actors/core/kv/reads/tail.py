"""A buffer of recently applied log entries, and their summaries for the `tail` operation.

Buffering an entry only stores references. When a client requests the entry, it is decoded and each
of its commands is summarized. Summaries never contain values. The keys that the end of a lease
deletes or detaches are not in the entry, and get a summary of their own.

The log can contain malformed operations, so this module inspects operations in their raw form. An
unknown operation name is replaced by a placeholder.

Reading the entries from log.db instead would involve all four actors, and Raft could overwrite them
meanwhile. Clients poll, so slow ones need no flow control.
"""

from collections.abc import Iterator
from heapq import merge
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import INT_MAX, MIB, MS, RequestLimits
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ops import UNKNOWN_OPERATION, operation_name
from dkv._protocol.ranges import end_of_prefix, find_written_key
from dkv._protocol.results import CommandSummary, EntrySummary
from dkv._protocol.schema import Operation, RawOp
from dkv._protocol.txn import TxnCompare, decode_txn
from dkv._protocol.validation import Validator
from dkv_actors.core.kv.apply import EntryResults, LeaseDeletion
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.core.messages.messages import EntryTimes, TailQuery
from dkv_actors.core.messages.payloads import Request, read_batch

TAIL_HISTORY_BYTES = 8 * MIB  # Memory for the recently applied entries that `tail` can show.

# Estimates of the memory that Python objects take in addition to payloads and responses.
_ENTRY_OVERHEAD_BYTES = 768
_OPERATION_OVERHEAD_BYTES = 128
# One query decodes only a small part of the buffer, to avoid blocking the event loop.
_MAX_BYTES_PER_QUERY = TAIL_HISTORY_BYTES // 64


class _OperationInfo(NamedTuple):
    name: str
    key: bytes = b""
    value_bytes: int = 0
    ranges: tuple[tuple[bytes, bytes], ...] = ()


class _BufferedEntry(Struct, frozen=True, gc=False):
    entry: Entry
    results: EntryResults
    times: EntryTimes
    committed_us: int
    applied_us: int
    size_bytes: int


class AppliedEntries:
    """The most recently applied entries, up to `TAIL_HISTORY_BYTES` in total.

    Attributes:
        first: The index of the oldest buffered entry.
        last: The index of the last applied entry.
    """

    def __init__(self, limits: RequestLimits, applied_index: int) -> None:
        # Accept the operations of every release, even those that the cluster has not enabled.
        self._validator = Validator(limits, INT_MAX)
        self._max_key_bytes = limits.key_bytes_max
        self._by_index: dict[int, _BufferedEntry] = {}
        self.reset(applied_index)

    def reset(self, applied_index: int) -> None:
        """Empty the buffer. The next entry added must follow `applied_index`."""
        self.first = applied_index + 1
        self.last = applied_index
        self._size_bytes = 0
        self._by_index.clear()

    def add(
        self, entry: Entry, results: EntryResults, times: EntryTimes, committed_us: int, now_us: int
    ) -> None:
        """Buffer the entry that was just applied, evicting the oldest entries if necessary.

        Args:
            entry: The entry that follows `last`.
            results: The outcome of applying the entry.
            times: When this node received and persisted the entry.
            committed_us: When the entry reached the state machine, on the monotonic clock.
            now_us: The current time on the same clock.
        """
        size = len(entry.payload) + sum(map(len, results.responses))
        size += _ENTRY_OVERHEAD_BYTES + results.operation_count * _OPERATION_OVERHEAD_BYTES
        for deletion in results.lease_deletions:
            size += sum(map(len, deletion.keys)) + len(deletion.keys) * _OPERATION_OVERHEAD_BYTES
        self._by_index[entry.index] = _BufferedEntry(
            entry, results, times, committed_us, now_us, size
        )
        self.last = entry.index
        self._size_bytes += size
        while self._size_bytes > TAIL_HISTORY_BYTES and self.first < self.last:
            self._size_bytes -= self._by_index.pop(self.first).size_bytes
            self.first += 1

    def describe(self, query: TailQuery, now: Instant) -> tuple[list[EntrySummary], int]:
        """Summarize the next entries that match a query.

        Args:
            query: The start index and the filters.
            now: The current time, for converting monotonic timestamps to Unix time.

        Returns:
            The summaries, and the index of the last entry examined, whether or not it matched.
        """
        index = self.last if query.after is None else max(query.after, self.first - 1)
        last_index = min(index + query.limit, self.last)
        is_filtered = bool(query.prefix or query.author)
        size = 0
        summaries = []
        while index < last_index and size < _MAX_BYTES_PER_QUERY:
            index += 1
            item = self._by_index[index]
            size += item.size_bytes
            commands = []
            if is_filtered or not query.brief:
                commands = list(self._matching_commands(item, query))
            if is_filtered and not commands:
                continue
            summary = _summarize_entry(item, now)
            summaries.append(summary if query.brief else replace(summary, commands=commands))
        return summaries, index

    def _matching_commands(
        self, item: _BufferedEntry, query: TailQuery
    ) -> Iterator[CommandSummary]:
        commands = self._summarize_requests(item, query.author)
        deletions = [
            _summarize_lease_deletion(deletion)
            for deletion in item.results.lease_deletions
            if query.author in ("", deletion.author)
        ]
        for command in merge(commands, deletions, key=attrgetter("revision")):
            # An access change affects no key, so a prefix filter must never match it.
            if query.prefix and command.op.startswith("access_"):
                continue
            key = find_written_key(query.prefix, command.key, command.ranges)
            if key is not None:
                yield replace(command, key=key)

    def _summarize_requests(self, item: _BufferedEntry, author: str) -> Iterator[CommandSummary]:
        requests = read_batch(item.entry.payload).requests if item.results.operation_count else ()
        for index, request in enumerate(requests):
            if author in ("", request.author):
                response = item.results.responses[index]
                executed = item.results.partial.get(index, range(len(request.ops)))
                yield from self._summarize_request(request, response, executed)

    def _summarize_request(
        self, request: Request, packed_response: bytes, executed: range
    ) -> Iterator[CommandSummary]:
        response = unpack_response(packed_response)
        codes = {error.op_index: Code(error.code).name.lower() for error in response.errors}
        request_code = codes.get(None, "ok")
        for index, (raw_op, result) in enumerate(zip(request.ops, response.results, strict=False)):
            if index in executed:
                info = self._describe_operation(raw_op)
                yield CommandSummary(
                    op=info.name,
                    key=info.key,
                    author=request.author,
                    revision=_operation_revision(info.name, result, response.revision),
                    value_bytes=info.value_bytes,
                    session=request.session,
                    code=codes.get(index, request_code),
                    ranges=info.ranges,
                )

    def _describe_operation(self, raw_op: RawOp) -> _OperationInfo:
        info = _inspect_raw(raw_op)
        if info.name.startswith("access_"):
            return _OperationInfo(info.name, self._describe_access(raw_op))
        try:
            op = self._validator.parse(raw_op)
            is_txn = isinstance(op, ops.Txn)
            parts = list(decode_txn(info.key, self._validator).parts()) if is_txn else [op]
        except InvalidRequestError:
            return info if self._is_key(info) else info._replace(key=b"")
        ranges = [key_range for part in parts for key_range in _written_ranges(part)]
        value_bytes = sum(len(part.value) for part in parts if isinstance(part, ops.Put))
        return _describe_ranges(info.name, ranges, value_bytes)

    def _is_key(self, info: _OperationInfo) -> bool:
        # The first argument of a transaction is its encoded body, which contains values.
        return info.name not in ("txn", "read_txn") and len(info.key) <= self._max_key_bytes

    def _describe_access(self, raw_op: RawOp) -> bytes:
        """Return the text that stands in for an access change's key, such as `web reader`."""
        try:
            op = self._validator.parse(raw_op)
        except InvalidRequestError:
            return b""
        match op:
            case ops.AccessAuth():
                return b"on" if op.on else b"off"
            case ops.AccessAssign() | ops.AccessUnassign():
                return f"{op.name} {op.role}".encode()
            case ops.AccessRoleGrant():
                mode = "write" if op.write else "read"
                return f"{op.name} {mode} ".encode() + _describe_range(op.start, op.end)
            case ops.AccessRoleRemove():
                return f"{op.name} ".encode() + _describe_range(op.start, op.end)
            case (
                ops.AccessRevoke()
                | ops.AccessUnrevoke()
                | ops.AccessTokenKey()
                | ops.AccessUserAdd()
                | ops.AccessUserDelete()
                | ops.AccessPassword()
                | ops.AccessRoleAdd()
                | ops.AccessRoleDelete()
            ):
                return op.name.encode()
        return b""


def _written_ranges(op: Operation | TxnCompare) -> list[tuple[bytes, bytes]]:
    """Return the ranges that an operation names and may write. A copy's destination comes first."""
    match op:
        case ops.Put(sequential=True):
            # It is listed under its argument, which a number with leading zeros extends.
            return [(op.key, op.key + b"\0"), (op.key + b"0", op.key + b"1")]
        case ops.Put() | ops.Add() | ops.Delete():
            return [(op.key, op.key + b"\0")]
        case ops.DeleteRange():
            return [(op.start, op.end)]
        case ops.Take():
            return [(op.markers, end_of_prefix(op.markers))]
        case ops.Copy():
            prefixes = (op.to, op.prefix) if op.move else (op.to,)
            return [(prefix, end_of_prefix(prefix)) for prefix in prefixes]
    return []


def _describe_ranges(
    name: str, ranges: list[tuple[bytes, bytes]], value_bytes: int = 0
) -> _OperationInfo:
    key = ranges[0][0] if ranges else b""
    is_single_key = ranges == [(key, key + b"\0")]
    return _OperationInfo(name, key, value_bytes, () if is_single_key else tuple(ranges))


def _summarize_lease_deletion(deletion: LeaseDeletion) -> CommandSummary:
    name = "lease_detach" if deletion.is_detached else "lease_delete"
    info = _describe_ranges(name, [(key, key + b"\0") for key in deletion.keys])
    return CommandSummary(
        op=info.name,
        key=info.key,
        author=deletion.author,
        revision=deletion.revision,
        value_bytes=0,
        session=0,
        code="ok",
        ranges=info.ranges,
    )


def _describe_range(start: bytes, end: bytes) -> bytes:
    return start + b"*" if end == end_of_prefix(start) else b"[%b, %b)" % (start, end)


def _summarize_entry(item: _BufferedEntry, now: Instant) -> EntrySummary:
    received_us = item.times.received_us
    return EntrySummary(
        index=item.entry.index,
        term=item.entry.term,
        kind=EntryKind(item.entry.kind).name.lower(),
        proposer=item.results.node,
        size_bytes=len(item.entry.payload),
        timestamp_ms=item.entry.timestamp_ms,
        received_at_ms=now.wall_ms - (now.us - received_us) // MS if received_us else None,
        persisted_us=item.times.persisted_us - received_us if received_us else None,
        committed_us=max(item.committed_us - received_us, 0) if received_us else None,
        applied_us=max(item.applied_us - received_us, 0) if received_us else None,
        command_count=item.results.operation_count,
    )


def _inspect_raw(raw_op: RawOp) -> _OperationInfo:
    """Describe an unvalidated operation, treating a first argument of type bytes as its key."""
    name = operation_name(raw_op)
    key = b""
    match raw_op:
        case (_, bytes(first_argument), *_) if name != UNKNOWN_OPERATION:
            key = first_argument
    match raw_op:
        case ("put", _, bytes(value), *_):
            return _OperationInfo(name, key, len(value))
    return _OperationInfo(name, key)


def _operation_revision(name: str, result: object, request_revision: int) -> int:
    """Return the revision in a put's, delete's or transaction's result, or else the request's."""
    match result:
        case int(revision) if name in ("put", "delete") and 0 < revision <= request_revision:
            return revision
        case (bool(_succeeded), tuple(_results), int(revision), *_):
            return revision
    return request_revision

"""The entries that this node has applied last, and what `tail` says about them.

Keeping an entry costs a few references. It is only read when somebody asks. A description never
contains the value of a key, and names only operations of the table.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.kv.apply import EntryResults
from dkv.kv.response import unpack_response
from dkv.limits import INT_MAX, MS, TAIL_HISTORY_BYTES, ClusterLimits
from dkv.messages.address import Instant
from dkv.messages.entries import KIND_LABELS, Entry, read_batch
from dkv.messages.messages import EntryTimes
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import UNKNOWN, operation_name
from dkv.protocol.schema import Operation
from dkv.protocol.txn import READS, read_txn
from dkv.protocol.validation import Validator

_OBJECT_BYTES = 128  # about the memory of a small object; an entry keeps six, each command one


class TailQuery(NamedTuple):
    """Asks for at most `limit` entries after `after`. With `prefix` or `author` (empty: any), only
    for the commands that match. `brief` leaves the commands out."""

    after: int
    limit: int
    prefix: bytes
    author: str
    brief: bool


class AppliedEntries:
    """Holds the entries from `first` to `last`, as many as fit into TAIL_HISTORY_BYTES. The state
    machine adds them; the gateway reads them."""

    def __init__(self, limits: ClusterLimits, applied: int) -> None:
        self._checker = Validator(limits, INT_MAX)
        self._key_bytes_max = limits.key_bytes_max
        # By index: size, entry, results, times at consensus, when it was committed and applied.
        self._kept: dict[int, tuple[int, Entry, EntryResults, EntryTimes, int, int]] = {}
        self.begin(applied)

    def begin(self, applied: int) -> None:
        """Forget all entries. The next one follows `applied`."""
        self.first = applied + 1
        self.last = applied
        self._bytes = 0
        self._kept.clear()

    def add(
        self, entry: Entry, results: EntryResults, times: EntryTimes, taken_us: int, now_us: int
    ) -> None:
        """Keep the entry that was applied at `now_us`. It was handed over at `taken_us`."""
        size = len(entry.payload) + sum(map(len, results.responses))
        size += (6 + results.commands) * _OBJECT_BYTES
        self._kept[entry.index] = size, entry, results, times, taken_us, now_us
        self.last = entry.index
        self._bytes += size
        while self._bytes > TAIL_HISTORY_BYTES and self.first < self.last:
            self._bytes -= self._kept.pop(self.first)[0]
            self.first += 1

    def describe(self, query: TailQuery, now: Instant) -> tuple[list[dict[str, Any]], int]:
        """Return the `items` of an answer (docs/protocol.md), and the last entry that was looked
        at. It looks at a small part of all, so that the turn is short, but at whole entries."""
        index = max(query.after, self.first - 1)
        end = index + query.limit
        room = TAIL_HISTORY_BYTES // 64
        items = []
        while index < end and room > 0 and (kept := self._kept.get(index + 1)):
            size, entry, results, (received_us, saved_us), committed_us, applied_us = kept
            index = index + 1
            room = room - size
            is_filtered = bool(query.prefix or query.author)
            commands = (
                [*self._commands(entry, results, query)] if is_filtered or not query.brief else []
            )
            if is_filtered and not commands:
                continue
            item: dict[str, Any] = {
                "index": index,
                "term": entry.term,
                "kind": KIND_LABELS[entry.kind],
                "origin": results.node,
                "bytes": len(entry.payload),
                "proposed": entry.wall_ms,
                "received": now.wall_ms - (now.us - received_us) // MS if received_us else None,
                "saved_us": saved_us - received_us if received_us else None,
                "committed_us": max(committed_us - received_us, 0) if received_us else None,
                "applied_us": max(applied_us - received_us, 0) if received_us else None,
                "count": results.commands,
            }
            if not query.brief:
                item["commands"] = commands
            items.append(item)
        return items, index

    def _commands(
        self, entry: Entry, results: EntryResults, query: TailQuery
    ) -> Iterator[tuple[Any, ...]]:
        """(op, key, author, revision, bytes of values, session, code) of each matching command"""
        requests = read_batch(entry.payload).requests if results.commands else ()
        for (author, session, _first, _lowest, _digest, raw_ops, *_caller), answer in zip(
            requests, results.responses, strict=False
        ):
            if query.author not in ("", author):
                continue
            for op, (revision, code) in zip(raw_ops, _outcomes(raw_ops, answer), strict=False):
                name, key, size = self._summary(op, query.prefix)
                if key.startswith(query.prefix):
                    yield name, key, author, revision, size, session, code

    def _summary(self, op: Any, prefix: bytes) -> tuple[str, bytes, int]:
        """Name, key and bytes of values. The key of a transaction is the first one that it may
        change, preferably one with the prefix."""
        name, key = _subject(op)
        if name.startswith("access_"):  # it changes no key, so no prefix selects it
            return name, b"" if prefix else self._access_words(op), 0
        if name not in ("txn", "read"):
            return name, key if len(key) <= self._key_bytes_max else b"", _value_bytes(op)
        try:
            txn = read_txn(key, self._checker)
            parts = [part.to_wire() for part in txn.parts() if isinstance(part, Operation)]
        except InvalidRequestError:
            parts = []
        keys = [key for kind, key in map(_subject, parts) if key and kind not in READS]
        keys.sort(key=lambda key: not key.startswith(prefix))
        return name, keys[0] if keys else b"", sum(map(_value_bytes, parts))

    def _access_words(self, raw_op: Any) -> bytes:
        """What a change of access is about, in place of a key: `web write apps/*`, `web`, `on`."""
        try:
            op = self._checker.parse(raw_op)
        except InvalidRequestError:
            return b""
        match op:
            case ops.AccessRequire():
                return b"on" if op.on else b"off"
            case ops.AccessUser():
                return f"{op.name} {op.role or 'removed'}".encode()
            case ops.AccessGrant() | ops.AccessRemove():
                if op.prefix is None:
                    return f"{op.name} all grants".encode()
                mode = b"write" if op.write else b"read"
                return b"%b %b %b*" % (op.name.encode(), mode, op.prefix)
            case (
                ops.AccessForget()
                | ops.AccessRevoke()
                | ops.AccessUnrevoke()
                | ops.AccessTokenKey()
            ):
                return op.name.encode()
        return b""


def _subject(op: Any) -> tuple[str, bytes]:
    """The name of an operation, and its key or the start of its range. Invalid operations are in
    the log, too."""
    match op:
        case (name, bytes(key), *_) if operation_name(op) != UNKNOWN:
            return name, key
    return operation_name(op), b""


def _value_bytes(op: Any) -> int:
    match op:
        case ("put", _key, bytes(value), *_):
            return len(value)
        case _:
            return 0


def _outcomes(raw_ops: tuple[Any, ...], answer: bytes) -> Iterator[tuple[int, str]]:
    """The revision and code of each command of a request. A change has its own revision, the others
    that of the whole answer."""
    errors, revision, results = unpack_response(answer)
    codes = {error.op_index: Code(error.code).name.lower() for error in errors}
    for place, (op, result) in enumerate(zip(raw_ops, results, strict=False)):
        code = codes.get(place) or codes.get(None, "ok")
        match result:
            case int(own) if 0 < own <= revision and operation_name(op) in ("put", "delete"):
                yield own, code
            case (bool(), tuple(), int(own), *_):
                yield own, code
            case _:
                yield revision, code

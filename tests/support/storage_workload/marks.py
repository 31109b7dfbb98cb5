"""Marks: notes in which a workload records its progress.

Marks are appended to the file `marks` in the data directory. tests/storage/crash/recorder.c traces
these writes like any others, which orders the marks relative to the node's writes and syncs.

The workload runs the two components (actors) of a node that write to disk: the log actor, which
stores the Raft log, and the state machine, which stores the keys in state.db.
"""

from pathlib import Path
from typing import NamedTuple

from msgspec.msgpack import encode

from dkv import _packing as packing
from dkv_actors.core.log_store import Watermark
from dkv_actors.core.messages.entries import Entry


class LogState(NamedTuple):
    """A summary of the log's durable state.

    Attributes:
        index: The index of the last entry.
        checksum: The checksum of the last entry, which also covers all earlier entries.
        term: The current term.
        voted_for: The vote in the current term.
        base: The index of the last entry that was trimmed.
    """

    index: int
    checksum: bytes
    term: int
    voted_for: int
    base: int


class PersistStarted(NamedTuple):
    """The log actor is about to write `log_state`."""

    log_state: LogState


class PersistCompleted(NamedTuple):
    """The log actor has written `log_state`, and may now acknowledge it to other nodes."""

    log_state: LogState
    watermark: Watermark


class ApplyStarted(NamedTuple):
    """These committed entries are about to be sent to the state machine."""

    entries: tuple[Entry, ...]


class StateDurable(NamedTuple):
    """The state machine has reported that state.db holds everything up to this index."""

    index: int


class FatalErrorRaised(NamedTuple):
    """The log actor or the state machine has stopped with a fatal error."""

    message: str


Mark = PersistStarted | PersistCompleted | ApplyStarted | StateDurable | FatalErrorRaised
_KINDS: tuple[type, ...] = (
    PersistStarted,
    PersistCompleted,
    ApplyStarted,
    StateDurable,
    FatalErrorRaised,
)


def pack(mark: Mark) -> bytes:
    return encode((_KINDS.index(type(mark)), *mark))


def read_marks(path: Path) -> list[Mark]:
    unpacker = packing.Unpacker(use_list=False)
    unpacker.feed(path.read_bytes())
    return [unpack(packing.pack(fields)) for fields in unpacker]


def read_dispatched_index(path: Path) -> int:
    """Return the index of the last committed entry that was sent to the state machine."""
    batches = [mark.entries for mark in read_marks(path) if isinstance(mark, ApplyStarted)]
    return max((entries[-1].index for entries in batches), default=0)


def unpack(packed: bytes) -> Mark:
    tag, *fields = packing.unpack(packed, use_list=False)
    kind = _KINDS[tag]
    if kind is PersistStarted:
        [log_state] = fields
        return PersistStarted(LogState(*log_state))
    if kind is PersistCompleted:
        log_state, watermark = fields
        return PersistCompleted(LogState(*log_state), Watermark(*watermark))
    if kind is ApplyStarted:
        [entries] = fields
        return ApplyStarted(tuple(Entry(*entry) for entry in entries))
    return kind(*fields)

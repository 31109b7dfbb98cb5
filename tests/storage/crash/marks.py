"""Marks with which a workload tells, in the middle of a recording, what it promises.

To the recorder, a mark is a write to the file `marks`.
"""

# A field `index` hides a method of tuple.
# mypy: disable-error-code="assignment"

from pathlib import Path
from typing import NamedTuple

from msgspec.msgpack import encode

from dkv import packing
from dkv.messages.entries import Entry


class Promise(NamedTuple):
    """What a log has promised: its last entry, whose checksum covers all before it, and its
    vote."""

    index: int
    checksum: bytes
    term: int
    vote: int
    base: int


class Intended(NamedTuple):
    """A turn begins. If it ends, this is promised."""

    promise: Promise


class Promised(NamedTuple):
    """The turn has ended, and its sealed letters leave. The other fields are the watermark's."""

    promise: Promise
    index: int
    term: int
    checksum: bytes
    current_term: int
    vote: int
    acknowledged: tuple[tuple[int, ...], ...] = ()


class Applying(NamedTuple):
    """These committed entries go to the state machine."""

    entries: tuple[Entry, ...]


class Kept(NamedTuple):
    """The state machine has reported that state.db holds everything up to this index."""

    index: int


class Faulted(NamedTuple):
    """The log or the state machine has ended with a fault."""

    message: str


Mark = Intended | Promised | Applying | Kept | Faulted
_KINDS: tuple[type, ...] = (Intended, Promised, Applying, Kept, Faulted)


def pack(mark: Mark) -> bytes:
    return encode((_KINDS.index(type(mark)), *mark))


def handed(path: Path) -> int:
    """Return the last entry that the state machine received, and which was therefore committed."""
    marks = packing.Unpacker(use_list=False)
    marks.feed(path.read_bytes())
    applying = _KINDS.index(Applying)
    return max((mark[1][-1][0] for mark in marks if mark[0] == applying), default=0)


def unpack(packed: bytes) -> Mark:
    kind, *fields = packing.unpack(packed, use_list=False)
    if _KINDS[kind] in (Intended, Promised):
        fields[0] = Promise(*fields[0])
    elif _KINDS[kind] is Applying:
        fields[0] = tuple(Entry(*entry) for entry in fields[0])
    return _KINDS[kind](*fields)  # type: ignore[no-any-return]

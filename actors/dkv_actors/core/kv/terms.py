"""The recent Raft terms, which tell copies of a cluster apart.

A copy of the data directories has the original's cluster id, and reuses its revisions, log indexes
and term numbers. But it has to elect a leader before it can do anything, and the checksum of that
leader's first entry is unique. Continuous backup relies on this, and so do watch cursors.
"""

from struct import Struct
from typing import NamedTuple

from dkv_actors.core.messages.entries import CHECKSUM_BYTES, Entry

MAX_TERMS = 256
_TERM = Struct(f">Q{CHECKSUM_BYTES}s")


class Term(NamedTuple):
    """A term's first log index, and its id, which is that entry's checksum in hexadecimal."""

    first_index: int
    id: str


class RecentTerms(NamedTuple):
    """The last `MAX_TERMS` terms. They stay serialized, because a node rarely reads many."""

    packed: bytes

    def begin(self, entry: Entry) -> RecentTerms:
        """Return these terms and the one that starts with `entry`."""
        packed = self.packed + _TERM.pack(entry.index, entry.checksum)
        return RecentTerms(packed[-MAX_TERMS * _TERM.size :])

    def id_at(self, index: int) -> bytes:
        """Return the binary id of an applied entry's term, or b"" if it precedes these terms."""
        for offset in range(len(self.packed) - _TERM.size, -1, -_TERM.size):
            first_index, term_id = _TERM.unpack_from(self.packed, offset)
            if first_index <= index:
                return bytes(term_id)
        return b""

    def pack(self) -> bytes:
        """Return the serialized terms."""
        return self.packed


def unpack_terms(packed: bytes) -> list[Term]:
    """Deserialize `RecentTerms`, oldest first."""
    return [Term(index, checksum.hex()) for index, checksum in _TERM.iter_unpack(packed)]

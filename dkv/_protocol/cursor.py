"""The cursor with which a client resumes a watch, on any node of the cluster."""

from struct import Struct
from typing import NamedTuple

from dkv._errors import Code
from dkv._ids import CLUSTER_ID_BYTES
from dkv._limits import INT_MAX, MAX_SUB_REVISIONS
from dkv._protocol.errors import InvalidRequestError

VERSION_ID_BYTES = 8  # The size of a version id in a cursor or a page token.
# The term id and the log index, which stand between the cluster id and the version id.
_ENTRY = Struct(">8sQ")


class Cursor(NamedTuple):
    """A position in the history of changes.

    Attributes:
        cluster: The cluster id. A restored or recreated cluster has a different history.
        version_id: The last change that the watch has covered, encoded as
            `revision * MAX_SUB_REVISIONS + sub_revision`.
        term_id: Identifies the term of the entry at `log_index` (`dkv_actors.core.kv.terms`). A
            cluster that was rolled back keeps its id and reuses version ids, but not this pair. It
            is empty in a cursor that no node has issued.
        log_index: The last log entry that the node had applied when it issued the cursor, or 0.
    """

    cluster: bytes
    version_id: int
    term_id: bytes = b""
    log_index: int = 0

    @property
    def complete_revision(self) -> int:
        """The last revision that the watch has covered completely."""
        return (self.version_id + 1) // MAX_SUB_REVISIONS - 1

    @property
    def is_at_revision_end(self) -> bool:
        """Whether the cursor is at the end of a revision, rather than between its changes."""
        return (self.version_id + 1) % MAX_SUB_REVISIONS == 0

    def pack(self) -> bytes:
        """Encode the cursor for a client, which treats it as opaque."""
        entry = _ENTRY.pack(self.term_id, self.log_index) if self.term_id else b""
        return self.cluster + entry + self.version_id.to_bytes(VERSION_ID_BYTES)


def read_cursor(packed: bytes) -> Cursor:
    """Decode a cursor from untrusted bytes.

    Raises:
        InvalidRequestError: The bytes are not a cursor.
    """
    version_id = int.from_bytes(packed[-VERSION_ID_BYTES:])
    if len(packed) < VERSION_ID_BYTES or not MAX_SUB_REVISIONS - 1 <= version_id <= INT_MAX:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid watch cursor")
    head = packed[:-VERSION_ID_BYTES]
    if len(head) <= CLUSTER_ID_BYTES:
        return Cursor(head, version_id)
    return Cursor(head[: -_ENTRY.size], version_id, *_ENTRY.unpack(head[-_ENTRY.size :]))

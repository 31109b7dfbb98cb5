"""The cursor with which a client resumes a watch, on any node of the cluster."""

from typing import NamedTuple

from dkv.errors import Code
from dkv.limits import INT_MAX, MAX_SUB_REVISIONS
from dkv.protocol.errors import InvalidRequestError

VERSION_ID_BYTES = 8  # The size of a version id in a cursor or a page token.


class Cursor(NamedTuple):
    """A position in the history of changes.

    Attributes:
        cluster: The cluster id. A restored or recreated cluster has a different history.
        version_id: The last change that the watch has covered, encoded as
            `revision * MAX_SUB_REVISIONS + sub_revision`.
    """

    cluster: bytes
    version_id: int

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
        return self.cluster + self.version_id.to_bytes(VERSION_ID_BYTES)


def read_cursor(packed: bytes) -> Cursor:
    """Decode a cursor from untrusted bytes.

    Raises:
        InvalidRequestError: The bytes are not a cursor.
    """
    version_id = int.from_bytes(packed[-VERSION_ID_BYTES:])
    if len(packed) < VERSION_ID_BYTES or not MAX_SUB_REVISIONS - 1 <= version_id <= INT_MAX:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid watch cursor")
    return Cursor(packed[:-VERSION_ID_BYTES], version_id)

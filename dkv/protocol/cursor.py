"""The cursor of a watch: the cluster's id, and the id of the last version that was passed.

It means the same at every node. It names the cluster because one that was restored or made anew has
another history.
"""

from typing import NamedTuple

from dkv.errors import Code
from dkv.limits import INT_MAX, MAX_SUB_REVISIONS
from dkv.protocol.errors import InvalidRequestError

VERSION_ID_BYTES = 8  # in a cursor or a page token


class Cursor(NamedTuple):
    cluster: bytes
    version_id: int

    @property
    def through(self) -> int:
        """The last revision of which all changes were passed."""
        return (self.version_id + 1) // MAX_SUB_REVISIONS - 1

    @property
    def is_at_revision_end(self) -> bool:
        """Whether it is at the end of a revision, and not inside the one after `through`."""
        return (self.version_id + 1) % MAX_SUB_REVISIONS == 0

    def pack(self) -> bytes:
        return self.cluster + self.version_id.to_bytes(VERSION_ID_BYTES)


def read_cursor(packed: bytes) -> Cursor:
    """Read a cursor from untrusted bytes. Raises `InvalidRequestError`."""
    version_id = int.from_bytes(packed[-VERSION_ID_BYTES:])
    if len(packed) < VERSION_ID_BYTES or not MAX_SUB_REVISIONS - 1 <= version_id <= INT_MAX:
        raise InvalidRequestError(Code.BAD_REQUEST, "`cursor` is not the cursor of a watch")
    return Cursor(packed[:-VERSION_ID_BYTES], version_id)

"""The cursor of a watch: the cluster's id, and the row id of the last change that was passed.

It means the same at every node. It names the cluster because one that was restored or made anew has
another history.
"""

from typing import NamedTuple

from dkv.errors import Code
from dkv.limits import INT_MAX, SUB_MAX
from dkv.wire.operations import Malformed

ROW_BYTES = 8  # of a row id, in a cursor or a page token


class Cursor(NamedTuple):
    cluster: bytes
    row: int

    @property
    def through(self) -> int:
        """The last revision of which all changes were passed."""
        return (self.row + 1) // SUB_MAX - 1

    @property
    def is_whole(self) -> bool:
        """Whether it is at the end of a revision, and not inside the one after `through`."""
        return (self.row + 1) % SUB_MAX == 0

    def pack(self) -> bytes:
        return self.cluster + self.row.to_bytes(ROW_BYTES)


def read_cursor(packed: bytes) -> Cursor:
    """Read a cursor from untrusted bytes. Raises `Malformed`."""
    row = int.from_bytes(packed[-ROW_BYTES:])
    if len(packed) < ROW_BYTES or not SUB_MAX - 1 <= row <= INT_MAX:
        raise Malformed(Code.BAD_REQUEST, "`cursor` is not the cursor of a watch")
    return Cursor(packed[:-ROW_BYTES], row)

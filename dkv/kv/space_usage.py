"""Answer `space` requests: number of keys, live bytes and bytes of history, by prefix.

Keys are grouped by the first levels of their names (`a/b/`). All versions are read in the order in
which they were written, one slice per step. A part of the answer ends after a limited number of
slices or groups, and its token says where the next part begins. So no request keeps the state
machine busy for long, and nothing is remembered between two parts.

Keys that are written meanwhile may be counted partly or not at all: the answer is for people.
"""

from typing import Any

from dkv.errors import Code
from dkv.kv.answer import pack_answer
from dkv.kv.key_index import ABSENT, row_of
from dkv.kv.state import State
from dkv.kv.version import floor_of
from dkv.limits import COMPACTION_SLICE_BYTES, INT_MAX, SPACE_NAMES_MAX, SPACE_TURNS
from dkv.packing import pack, unpack
from dkv.wire.operations import Malformed

_SEPARATOR = b"/"


class SpaceUsage:
    def __init__(self, state: State, fields: dict[str, Any]) -> None:
        self._state = state
        self._prefix, self._depth = fields["prefix"], fields["depth"]
        self._after, self._through = -1, floor_of(state.revision)
        if fields["token"]:
            self._after, self._through, nonce = _read_token(fields["token"])
            state.check_nonce(nonce)
        self._found: dict[bytes, list[int]] = {}  # group → keys, live bytes, bytes of history
        self._turns = SPACE_TURNS

    def step(self) -> bytes | None:
        """Read one slice. Returns the packed answer if this part is complete, else None."""
        slice_ = self._state.store.scan(self._after, COMPACTION_SLICE_BYTES)
        self._state.work_us += 1_000
        done = not slice_
        for row, key, value, *_rest in slice_:
            if row > self._through:
                done = True
                break
            self._after = row
            if key.startswith(self._prefix):
                self._count(row, key, value)
        self._turns -= 1
        if not done and self._turns > 0 and len(self._found) < SPACE_NAMES_MAX:
            return None
        rows = [(name, *counts) for name, counts in sorted(self._found.items())]
        token = (
            b"" if done else _pack_token(self._after, self._through, self._state.incarnation.nonce)
        )
        return pack_answer(self._state.revision, ((rows, token),))

    def _count(self, row: int, key: bytes, value: bytes | None) -> None:
        counts = self._found.setdefault(self._group(key), [0, 0, 0])
        size = len(key) + len(value or b"")
        if value is not None and row_of(self._state.key_index.get(key, ABSENT)) == row:
            counts[0] += 1
            counts[1] += size
        else:
            counts[2] += size

    def _group(self, key: bytes) -> bytes:
        """Return the prefix, and up to `depth` levels of the key's name after it."""
        levels = key[len(self._prefix) :].split(_SEPARATOR)[:-1][: self._depth]
        group: bytes = self._prefix + b"".join(level + _SEPARATOR for level in levels)
        return group


def _pack_token(after: int, through: int, nonce: bytes) -> bytes:
    """Without a nonce the token has the form that nodes of feature level 2 read."""
    return pack((after, through, nonce) if nonce else (after, through))


def _read_token(token: bytes) -> tuple[int, int, Any]:
    """Return (row after which the part begins, last row, nonce). Raises `Malformed`."""
    try:
        after, through, *nonce = unpack(token, max_array_len=3, max_map_len=0, max_ext_len=0)
    except (ValueError, TypeError) as error:
        raise Malformed(Code.BAD_REQUEST, "`token` is not the token of a part") from error
    if type(after) is not int or type(through) is not int or not 0 <= after <= through <= INT_MAX:
        raise Malformed(Code.BAD_REQUEST, "`token` is not the token of a part")
    return after, through, nonce[0] if nonce else b""

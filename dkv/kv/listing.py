"""One page of a list, as of a revision.

It runs in steps, and no SQL statement stays open between two steps. Each step seeks by key again
and checks the compacted revision. So a compaction ends the page with the error `compacted`, and
never makes it too short.
"""

from itertools import islice
from typing import Any

from dkv.errors import Code
from dkv.kv.answer import pack_answer
from dkv.kv.key_index import read_head
from dkv.kv.state import State
from dkv.kv.version import last_row_of, row_id
from dkv.limits import INT_MAX, LIST_BYTES_MAX, MS, SUB_MAX
from dkv.packing import pack, unpack
from dkv.wire.operations import Malformed, check_range

_TURN_KEYS = 200  # keys per step
_TURN_WALKS = 200  # older versions read per step; a large value counts as several
_WALK_BYTES = 4_096  # of a value that count as one more version


class Listing:
    """All pages are as of the first one's place in history, which the page token carries.

    `fields` are the arguments of `list`. `row` is the place if they name none (0: the present).
    `room` is the number of bytes that the page may still take. Raises `Malformed`, also in a step.
    """

    def __init__(self, state: State, fields: dict[str, Any], row: int = 0) -> None:
        self._state, self._fields = state, fields
        self._next, self._end = fields["start"], fields["end"]
        check_range(self._next, self._end)
        self._through = (
            last_row_of(fields["revision"]) if fields["revision"] else row or state.last_row
        )
        if fields["token"]:
            self._through, self._next, nonce = _read_token(fields["token"], self._next, self._end)
            state.check_nonce(nonce)
        self.revision = self._through // SUB_MAX
        if self.revision > state.revision:
            raise Malformed(Code.FUTURE_REVISION, f"this node is at revision {state.revision}")
        self.items: list[tuple[Any, ...]] = []
        self.room = LIST_BYTES_MAX
        self._count, self._token = 0, b""
        self._only_counts: bool = fields["count_only"]
        self._walks = 0  # older versions that this step may still read
        self._walked = (b"", 0)  # the key and row at which `_walk` was interrupted

    def step(self) -> bytes | None:
        """Return the packed answer, or None if another step is needed."""
        return pack_answer(self.revision, (self.result(),)) if self.advance() else None

    def advance(self) -> bool:
        """Go through up to _TURN_KEYS keys. Returns whether the page is complete."""
        state = self._state
        if self._through < state.floor:
            raise Malformed(Code.COMPACTED, f"history begins at revision {state.compacted}")
        keys = list(islice(state.keys_between(self._next, self._end, self._through), _TURN_KEYS))
        self._walks, limit = _TURN_WALKS, self._fields["limit"]
        state.work_us += len(keys)
        end_us = state.work_us + MS  # it may read large values that take no room
        for key in keys:
            if not self._only_counts and (len(self.items) >= limit or self.room <= 0):
                self._token = _pack_token(self._through, key, state.incarnation.nonce)
                self._only_counts = True
                if not self._fields["total"]:
                    return True
            if state.work_us >= end_us or not self._add(key):
                self._next = key  # a lower key that is new by the next step is not of this page
                return False
            self._next = key + b"\0"
        return len(keys) < _TURN_KEYS

    def result(self) -> tuple[Any, ...]:
        count = self._count if self._fields["count_only"] else len(self.items)
        page = self.items, count, self._token
        return (*page, self._count, self._state.revision) if self._fields["total"] else page

    def _add(self, key: bytes) -> bool:
        """Add the key to the page, if it existed at the page's revision. Returns False if that
        version is too far back for this step; the next step continues the search."""
        state = self._state
        row, created, count = read_head(state.key_index[key])
        is_leased = key in state.leased.lease_of
        if row > self._through:
            row = self._walk(key, row)
            if row > self._through:
                return False
            if not row:
                return True  # it did not exist yet
            found = state.version(row)
            created, count, is_leased = found.created, found.version, found.lease > 0
        if not count:
            return True  # it was deleted
        self._count += 1
        if self._only_counts:
            return True
        value = None if self._fields["keys_only"] else state.version(row).value
        more = state.version(row).item()[5:] if is_leased or self._fields["full"] else ()
        self.items.append((key, value, row // SUB_MAX, created, count, *more))
        self.room -= len(key) + len(value or b"") + 32
        return True

    def _walk(self, key: bytes, head: int) -> int:
        """Walk back through a key's versions to the newest one as of the page's revision. Returns
        its row, or 0 if there is none.

        If this step may read no more versions, the row returned is still beyond the page's
        revision. Versions do not change, so the next step continues there, even if the key was
        written meanwhile."""
        row = self._walked[1] if self._walked[0] == key else head
        while row > self._through and self._walks > 0:
            found = self._state.version(row)
            self._walks -= 1 + len(found.value or b"") // _WALK_BYTES
            row = found.previous
            if found.version == 1 and row <= self._through:
                row = 0  # at most a tombstone precedes version 1, and that may be deleted already
        self._walked = key, row
        return row


def _pack_token(row: int, key: bytes, nonce: bytes) -> bytes:
    """Without a nonce the token has the form that older nodes read. Then the place in the revision
    is needed only for a list inside a transaction."""
    revision, sub = divmod(row, SUB_MAX)
    if nonce:
        return pack((revision, key, sub, nonce))
    return pack((revision, key) if sub == SUB_MAX - 1 else (revision, key, sub))


def _read_token(token: bytes, start: bytes, end: bytes) -> tuple[int, bytes, Any]:
    """Return (row, first key, nonce) of a page token. Raises `Malformed` if it is not a page token,
    or is one of another range."""
    try:
        fields: list[Any] = [*unpack(token, max_array_len=4, max_map_len=0)]
        revision, key, sub, nonce = fields + [SUB_MAX - 1, b""][len(fields) - 2 :]
    except (ValueError, TypeError) as error:
        raise Malformed(Code.BAD_REQUEST, "`token` is not a page token") from error
    is_typed = type(revision) is type(sub) is int and type(key) is bytes
    if not (is_typed and 0 <= revision <= INT_MAX and 0 <= sub < SUB_MAX):
        raise Malformed(Code.BAD_REQUEST, "`token` is not a page token")
    if key < start or (end and key >= end):
        raise Malformed(Code.BAD_REQUEST, "`token` is of another range")
    return row_id(revision, sub), key, nonce

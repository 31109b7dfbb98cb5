"""One page of a key's versions, the newest first.

History ends with the value that the key had at the compacted revision. Older versions are not shown
even if this replica has not deleted them yet, so that all nodes give the same answer.
"""

from typing import Any

from dkv.errors import Code
from dkv.kv.answer import pack_answer
from dkv.kv.key_index import ABSENT, is_live, row_of
from dkv.kv.state import State
from dkv.kv.version import Row, Version, version_bytes
from dkv.limits import LIST_BYTES_MAX, NONCE_BYTES
from dkv.wire.operations import Malformed

_TURN_VERSIONS = 200
_ROW_BYTES = 8  # a token is the row of the last version that was shown, and the cluster's nonce


class KeyHistory:
    """`fields` are the arguments of `history`. Raises `Malformed`."""

    def __init__(self, state: State, fields: dict[str, Any]) -> None:
        self._state, self._key, self._limit = state, fields["key"], fields["limit"]
        self._last = self._find(fields["token"]) if fields["token"] else None
        self._items: list[Row] = []
        self._bytes = 0

    def _find(self, token: bytes) -> Version:
        """The row comes from a client, and `Store.version` takes a missing one for damage."""
        state, row = self._state, int.from_bytes(token[:_ROW_BYTES])
        if len(token) in (_ROW_BYTES, _ROW_BYTES + NONCE_BYTES) and row:
            state.check_nonce(token[_ROW_BYTES:])
            if row <= state.floor:
                raise Malformed(Code.COMPACTED, f"history begins at revision {state.compacted}")
            if row > state.last_row:
                raise Malformed(Code.FUTURE_REVISION, f"this node is at revision {state.revision}")
            for version in map(Version._make, state.store.scan(row - 1, through=row)):
                if version.key == self._key:
                    return version
        raise Malformed(Code.BAD_REQUEST, "`token` is not of this key's history")

    def step(self) -> bytes | None:
        for _ in range(_TURN_VERSIONS):
            row = self._next_row()
            if not row or len(self._items) >= self._limit or self._bytes >= LIST_BYTES_MAX:
                token = self._token_after(self._last) if row and self._last else b""
                return pack_answer(self._state.revision, ((self._items, token),))
            self._last = self._state.version(row)
            self._items.append(self._last.item())
            self._bytes += version_bytes(self._last)
        return None

    def _token_after(self, version: Version) -> bytes:
        return version.row.to_bytes(_ROW_BYTES) + self._state.incarnation.nonce

    def _next_row(self) -> int:
        """Return the row of the next version to show, or 0."""
        last, floor = self._last, self._state.floor
        if last is None:
            head = self._state.key_index.get(self._key, ABSENT)
            row, is_put = row_of(head), is_live(head)
        elif last.row > floor:
            row, is_put = last.previous, last.version != 1
        else:
            return 0
        return row if is_put or row > floor else 0

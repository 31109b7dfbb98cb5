"""Answers `snapshot` requests: a backup in parts, as of the moment at which it began.

A replica remembers nothing between two parts. Each request says how far the client has come, so any
replica that has applied the entry at which the backup began can give the next part.

The first part has everything besides the versions (checksums, counts, limits), all taken at entry
`index` and revision `revision`. Versions up to that revision never change, and no others can be
added to them.
"""

from typing import Any

from dkv.errors import Code
from dkv.kv.answer import pack_answer, refusal
from dkv.kv.state import State
from dkv.kv.store import SUM_MASK
from dkv.kv.version import floor_of
from dkv.kv.version_cursor import VersionCursor
from dkv.wire.operations import Malformed


class BackupPart:
    """One `snapshot` request. Raises `Malformed` if this replica cannot continue the backup."""

    def __init__(self, state: State, fields: dict[str, Any]) -> None:
        self._state = state
        self._revision: int = fields["revision"]
        self._after: int = fields["after"]
        self._compacted: int = fields["compacted"]
        if fields["cluster"] not in (b"", state.incarnation.cluster):
            raise Malformed(Code.BAD_REQUEST, "the backup began in another cluster")
        if fields["index"] > state.applied or self._revision > state.revision:
            words = f"this node has applied {state.applied}, at revision {state.revision}"
            raise Malformed(Code.FUTURE_REVISION, words)

    def step(self) -> bytes:
        """Return the packed answer."""
        state = self._state
        of = None
        if not self._revision:
            of = facts_of(state)
            self._revision, self._after = state.revision, 0
        elif self._has_lost_rows():
            words = "versions that the backup still needs were compacted: start it again"
            return refusal(Code.COMPACTED, state.revision, words)
        rows = VersionCursor(state.store, self._revision, self._after)
        versions = rows.take()
        return pack_answer(state.revision, ((versions, rows.after if versions else 0, of),))

    def _has_lost_rows(self) -> bool:
        """Whether this replica has deleted versions that the backup still needs."""
        return self._state.deleting > max(floor_of(self._compacted), self._after)


def facts_of(state: State) -> dict[str, Any]:
    """Return the fields of a backup's `Origin`, except `wall`, for the state as it is now."""
    return {
        "cluster": state.incarnation.cluster,
        "index": state.applied,
        "term": state.term,
        "revision": state.revision,
        "compacted": state.compacted,
        "row_sum": state.row_sum & SUM_MASK,
        "state_hash": state.state_hash & SUM_MASK,
        "sessions": len(state.sessions),
        "limits": state.limits._asdict(),
        "leases": [
            (lease, record.ttl_ms, record.owner)
            for lease, record in sorted(state.leases.by_id.items())
            if state.leased.count(lease)
        ],
    }

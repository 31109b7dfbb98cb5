"""Answers `snapshot` requests: a backup in parts, as of the moment at which it began.

A replica remembers nothing between two parts. Each request says how far the client has come, so any
replica that has applied the entry at which the backup began can give the next part.

The first part has everything besides the versions (checksums, counts, limits), all taken at entry
`index` and revision `revision`. Versions up to that revision never change, and no others can be
added to them.
"""

from typing import Any

from msgspec.structs import astuple

from dkv.errors import Code
from dkv.kv.records import ACCESS_RECORD
from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import TURN_WORK_US
from dkv.kv.store import SUM_MASK
from dkv.kv.version import last_compacted_id, last_id_in
from dkv.limits import MAX_GRANT_BYTES
from dkv.messages.messages import CHUNK_BYTES
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError

# dkvctl 0.3 ignores unknown fields, and would save a backup without its grants and revocations. But
# it fails at an unknown limit.
ACCESS_LIMIT = "grant_bytes_max"


def backup_part(state: State, op: ops.Snapshot) -> bytes:
    """Return the packed answer to `snapshot`. Raises `InvalidRequestError` if this replica cannot continue
    the backup."""
    revision = op.revision
    after = op.after
    facts = None
    if op.cluster not in (b"", state.incarnation.cluster):
        raise InvalidRequestError(Code.BAD_REQUEST, "the backup began in another cluster")
    if op.index > state.applied_index or revision > state.revision:
        message = f"this node has applied {state.applied_index}, at revision {state.revision}"
        raise InvalidRequestError(Code.FUTURE_REVISION, message)
    if not revision:
        revision = state.revision
        after = 0
        facts = backup_metadata(state)
    elif state.purging_id > max(last_compacted_id(op.compacted), after):
        message = "versions that the backup still needs were compacted: start it again"
        raise InvalidRequestError(Code.COMPACTED, message)
    versions = state.store.scan(after, CHUNK_BYTES, last_id_in(revision))
    state.budget.charge(len(versions) + (TURN_WORK_US if facts else 0))
    return pack_response(
        state.revision, ((list(map(astuple, versions)), versions[-1].id if versions else 0, facts),)
    )


def backup_metadata(state: State) -> dict[str, Any]:
    """Return the fields of a backup's `Origin`, except `wall`, for the state as it is now."""
    access = state.records.get(ACCESS_RECORD)
    return {
        "cluster": state.incarnation.cluster,
        "index": state.applied_index,
        "term": state.term,
        "revision": state.revision,
        "compacted": state.compacted_revision,
        "row_sum": state.id_sum & SUM_MASK,
        "state_hash": state.state_hash & SUM_MASK,
        "sessions": len(state.sessions),
        "limits": state.limits._asdict() | ({ACCESS_LIMIT: MAX_GRANT_BYTES} if access else {}),
        "access": access,
        "gaps": state.incarnation.gaps.ranges,
        "leases": [
            (lease, record.ttl_ms, record.owner)
            for lease, record in sorted(state.leases.by_id.items())
            if state.leased_keys.count(lease)
        ],
    }

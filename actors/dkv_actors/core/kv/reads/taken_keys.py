"""Reads the keys that a `take` has marked, as they were before its transaction.

The markers are consecutive versions of that transaction, and give the keys' names.
"""

from dkv._errors import Code
from dkv._limits import INT_MAX
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.results import TakenKey, TakeResult
from dkv_actors.core.kv.key_index import is_live, latest_id
from dkv_actors.core.kv.reads.list_keys import read_page
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import OPERATION_US, Steps
from dkv_actors.core.kv.take import TakePlaceholder
from dkv_actors.core.kv.version import id_at, last_id_in


def read_taken(
    state: State, op: ops.Take, taken: TakePlaceholder, revision: int
) -> Steps[TakeResult]:
    """Complete the result of a `take` that was applied at `revision`.

    Raises:
        InvalidRequestError: The state before that revision has been compacted, or the placeholder
            belongs to another operation.
    """
    items = []
    if taken.count:
        snapshot_id = last_id_in(revision - 1)
        if snapshot_id < state.compacted_id:
            raise InvalidRequestError(Code.COMPACTED, f"revision {revision - 1} has been compacted")
        first_id = id_at(revision, taken.first_change)
        markers = state.store.versions(list(range(first_id, first_id + taken.count)), INT_MAX)
        state.budget.charge(taken.count * OPERATION_US)
        names = [marker.key[len(op.markers) :] for marker in markers]
        prefixes = sorted(op.prefixes)
        sources = [*prefixes, op.notes] if op.notes else prefixes
        keys = [prefix + name for prefix in sources for name in names]
        values = yield from _read_values(state, keys, snapshot_id)
        for name, marker in zip(names, markers, strict=True):
            key = prefixes[0] + name
            if key not in values:
                key = prefixes[-1] + name
            if key not in values or not marker.key.startswith(op.markers):
                # The cached response is that of another transaction with the same hash.
                raise InvalidRequestError(Code.SEQUENCE_REUSED, "sequence number was already used")
            note = values.get(op.notes + name) if op.notes else None
            items.append(TakenKey(key, values[key], note, was_abandoned=marker.version > 1))
    return TakeResult(items, taken.next, taken.ttl_ms, taken.timestamp_ms)


def _read_values(state: State, keys: list[bytes], snapshot_id: int) -> Steps[dict[bytes, bytes]]:
    """Return the values of those keys that existed at a point in history."""
    unchanged_ids = []
    changed_keys = []
    for key in dict.fromkeys(keys):
        if latest_id(latest := state.key_index.get(key)) > snapshot_id:
            changed_keys.append(key)
        elif is_live(latest):
            unchanged_ids.append(latest_id(latest))
    versions = state.cache.get_many(unchanged_ids, INT_MAX, is_scan=True)
    values = {version.key: version.value or b"" for version in versions}
    for key in changed_keys:
        page = yield from read_page(state, ops.List(key, key + b"\0"), snapshot_id, INT_MAX)
        values |= {item.key: item.value or b"" for item in page.result.items}
    return values

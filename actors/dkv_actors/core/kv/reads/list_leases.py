"""The `leases` operation, which pages through all leases or through the keys of one lease.

A caller sees only the keys that it may read. Unless it may read all keys, the list has only its own
leases, and those without an owner that it may use. One that may write nothing has neither.

A page token is the next lease id or key, followed by the cluster's nonce. A recreated cluster
therefore rejects the old tokens.
"""

from collections.abc import Iterator
from itertools import islice

from dkv._limits import MAX_LIST_BYTES, MAX_LIST_LIMIT, take_within_size
from dkv._protocol import ops
from dkv._protocol.results import LeasesResult, LeaseStatus
from dkv_actors.core.kv.access import Permissions
from dkv_actors.core.kv.leases import NO_OWNER
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import OPERATION_US, STEP_US, Steps
from dkv_actors.core.messages.payloads import Caller

# The list of all leases shows this many keys of each lease.
_PREVIEW_KEY_COUNT = 4
_LEASE_ID_BYTES = 8
# A page of the lease list ends once its estimated CPU time reaches this limit.
_PAGE_BUDGET_US = 4 * STEP_US


def list_leases(state: State, op: ops.Leases, caller: Caller) -> Steps[bytes]:
    """Return the serialized response with one page of leases.

    Raises:
        InvalidRequestError: The page token belongs to another cluster.
    """
    nonce = state.incarnation.nonce
    if op.token:
        state.check_nonce(op.token[len(op.token) - len(nonce) :])
    position = op.token.removesuffix(nonce)
    if op.lease:
        page = _read_lease(state, caller, op.lease, position)
    else:
        page = yield from _read_all_leases(state, caller, int.from_bytes(position))
    if page.token:
        page = LeasesResult(page.leases, page.token + nonce)
    return pack_response(state.revision, [page])


def _read_lease(state: State, caller: Caller, lease: int, start_key: bytes) -> LeasesResult:
    if lease not in state.leases.by_id:
        return LeasesResult([], token=b"")
    permissions = state.access.permissions_for(caller)
    keys = tuple(islice(_visible_keys(state, permissions, lease, start_key), MAX_LIST_LIMIT + 1))
    count = len(take_within_size(MAX_LIST_BYTES, keys[:MAX_LIST_LIMIT], len))
    next_key = keys[count] if count < len(keys) else b""
    return LeasesResult([_build_row(state, lease, keys[:count])], token=next_key)


def _read_all_leases(state: State, caller: Caller, start_lease: int) -> Steps[LeasesResult]:
    rows: list[LeaseStatus] = []
    size = 0
    limit_us = state.budget.spent_us + _PAGE_BUDGET_US
    yield_at_us = limit_us
    permissions = state.access.permissions_for(caller)
    leases = state.leases.ids.iter_from(start_lease)
    while lease := next(leases, 0):
        # A page must not end at a hidden lease, because the token would leak that lease's id. So
        # a long run of them is skipped in steps.
        if not permissions.reads_all and not _is_own(state, caller.name, permissions, lease):
            state.budget.charge(1)
            if state.budget.spent_us >= yield_at_us:
                yield
                yield_at_us = state.budget.spent_us + STEP_US
                leases = state.leases.ids.iter_from(lease + 1)
            continue
        if state.budget.spent_us >= limit_us or size >= MAX_LIST_BYTES:
            return LeasesResult(rows, token=lease.to_bytes(_LEASE_ID_BYTES))
        keys = tuple(islice(_visible_keys(state, permissions, lease), _PREVIEW_KEY_COUNT))
        rows.append(_build_row(state, lease, keys))
        size += sum(map(len, keys))
    return LeasesResult(rows, token=b"")


def _is_own(state: State, name: str, permissions: Permissions, lease: int) -> bool:
    if not permissions.may_write:
        return False
    owner = state.leases.by_id[lease].owner
    if owner == NO_OWNER:
        return state.may_use_lease(name, permissions, lease)
    return owner == name


def _visible_keys(
    state: State, permissions: Permissions, lease: int, start: bytes = b""
) -> Iterator[bytes]:
    keys = state.leased_keys.iter_from(lease, start)
    return keys if permissions.reads_all else _skip_hidden(state, permissions, lease, keys)


def _skip_hidden(
    state: State, permissions: Permissions, lease: int, keys: Iterator[bytes]
) -> Iterator[bytes]:
    while key := next(keys, b""):
        if permissions.covers(key, key + b"\0", write=False):
            yield key
        elif next_granted := permissions.next_bound(key, write=False):
            # Skip the hidden keys in one go, because there may be millions.
            state.budget.charge(OPERATION_US)
            keys = state.leased_keys.iter_from(lease, next_granted)
        else:
            return


def _build_row(state: State, lease: int, keys: tuple[bytes, ...]) -> LeaseStatus:
    record = state.leases.by_id[lease]
    key_count = state.leased_keys.count(lease)
    state.budget.charge(OPERATION_US + min(key_count, MAX_LIST_LIMIT))
    # Deadlines are in cluster time.
    remaining_ms = max(record.deadline - state.cluster_time_ms, 0)
    return LeaseStatus(lease, record.ttl_ms, remaining_ms, record.owner, key_count, keys)

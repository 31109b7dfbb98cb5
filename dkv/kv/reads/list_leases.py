"""One page of all leases, or of the keys of one lease.

Only a lease's owner and admins see its keys, and only those that they may read. The list of a
restricted name has only its own leases.
"""

from bisect import bisect_left
from typing import Any

from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US
from dkv.limits import MAX_KEYS_PER_LEASE, MAX_LIST_BYTES, take_within_size
from dkv.messages.entries import Caller
from dkv.protocol import ops

_SHOWN_KEYS = 4  # per lease, in the list of all leases


def list_leases(state: State, op: ops.Leases, caller: Caller) -> bytes:
    """Return the packed answer to `leases`. A token is the next lease, or the next key, and then
    the cluster's nonce. Raises `InvalidRequestError`."""
    nonce = state.incarnation.nonce
    token = op.token
    lease = op.lease
    if token:
        state.check_nonce(token[len(token) - len(nonce) :])
    token = token.removesuffix(nonce)
    if lease:
        items, token = _one(state, caller, lease, token)
    else:
        items, token = _all(state, caller, int.from_bytes(token))
    return pack_response(state.revision, ((items, token and token + nonce),))


def _one(state: State, caller: Caller, lease: int, start: bytes) -> tuple[list[Any], bytes]:
    if lease not in state.leases.by_id:
        return [], b""
    keys = _visible_keys(state, caller, lease)
    keys = keys[bisect_left(keys, start) :]
    count = len(take_within_size(MAX_LIST_BYTES, keys, len))
    return [_item(state, lease, keys[:count])], keys[count] if count < len(keys) else b""


def _all(state: State, caller: Caller, start: int) -> tuple[list[Any], bytes]:
    items: list[Any] = []
    size = 0
    end_us = state.budget.spent_us + MAX_KEYS_PER_LEASE
    is_restricted = state.access.is_restricted(caller)
    for lease in state.leases.ids.iter_from(start):
        if is_restricted and state.leases.by_id[lease].owner != caller.name:
            state.budget.charge(1)
            continue  # before the page may end, because the token is a lease's id
        if state.budget.spent_us >= end_us or size >= MAX_LIST_BYTES:
            return items, lease.to_bytes(8)
        keys = _visible_keys(state, caller, lease)[:_SHOWN_KEYS]
        items.append(_item(state, lease, keys))
        size += sum(map(len, keys))
    return items, b""


def _visible_keys(state: State, caller: Caller, lease: int) -> tuple[bytes, ...]:
    is_foreign = state.leases.by_id[lease].owner != caller.name and not caller.is_admin
    if is_foreign:
        return ()
    keys = state.leased_keys.keys(lease)
    rights = state.access.permissions_for(caller)
    return (
        tuple([key for key in keys if rights.covers(key, key + b"\0", False)]) if rights else keys
    )


def _item(state: State, lease: int, keys: tuple[bytes, ...]) -> tuple[Any, ...]:
    state.budget.charge(OPERATION_US + state.leased_keys.count(lease))
    ttl_ms, deadline, owner = state.leases.by_id[lease]
    return (
        lease,
        ttl_ms,
        max(deadline - state.cluster_time_ms, 0),
        owner,
        state.leased_keys.count(lease),
        keys,
    )

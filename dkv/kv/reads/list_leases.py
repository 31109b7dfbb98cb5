"""One page of all leases, or of the keys of one lease."""

from bisect import bisect_left
from typing import Any

from dkv.kv.answer import pack_answer
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US
from dkv.limits import LEASE_KEYS_MAX, LIST_BYTES_MAX, first_within

_SHOWN_KEYS = 4  # per lease, in the list of all leases


def list_leases(state: State, fields: dict[str, Any]) -> bytes:
    """Return the packed answer to `leases`. A token is the next lease, or the next key, and then
    the cluster's nonce. Raises `Malformed`."""
    nonce, token, lease = state.incarnation.nonce, fields["token"], fields["lease"]
    if token:
        state.check_nonce(token[len(token) - len(nonce) :])
    token = token.removesuffix(nonce)
    items, token = _one(state, lease, token) if lease else _all(state, int.from_bytes(token))
    return pack_answer(state.revision, ((items, token and token + nonce),))


def _one(state: State, lease: int, start: bytes) -> tuple[list[Any], bytes]:
    if lease not in state.leases.by_id:
        return [], b""
    keys = state.leased.keys(lease)
    keys = keys[bisect_left(keys, start) :]
    count = len(first_within(LIST_BYTES_MAX, keys, len))
    return [_item(state, lease, keys[:count])], keys[count] if count < len(keys) else b""


def _all(state: State, start: int) -> tuple[list[Any], bytes]:
    items: list[Any] = []
    size, end_us = 0, state.work_us + LEASE_KEYS_MAX
    for lease in state.leases.ids.since(start):
        if state.work_us >= end_us or size >= LIST_BYTES_MAX:
            return items, lease.to_bytes(8)
        keys = state.leased.keys(lease)[:_SHOWN_KEYS]
        items.append(_item(state, lease, keys))
        size += sum(map(len, keys))
    return items, b""


def _item(state: State, lease: int, keys: tuple[bytes, ...]) -> tuple[Any, ...]:
    state.work_us += OPERATION_US + state.leased.count(lease)
    ttl_ms, deadline, owner = state.leases.by_id[lease]
    return lease, ttl_ms, max(deadline - state.tick, 0), owner, state.leased.count(lease), keys

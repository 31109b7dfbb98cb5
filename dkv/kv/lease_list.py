"""One page of all leases, or of the keys of one lease."""

from bisect import bisect_left
from typing import Any

from dkv.kv.answer import pack_answer
from dkv.kv.state import State
from dkv.limits import LEASE_KEYS_MAX, LIST_BYTES_MAX, first_within

_SHOWN_KEYS = 4  # per lease, in the list of all leases
_ROW_WEIGHT = 8  # a lease takes as much time as sorting so many keys


class LeaseList:
    """`fields` are the arguments of `leases`. A token is the next lease, or the next key, and
    then the cluster's nonce. Raises `Malformed`."""

    def __init__(self, state: State, fields: dict[str, Any]) -> None:
        self._state, self._lease, self._nonce = state, fields["lease"], state.incarnation.nonce
        token: bytes = fields["token"]
        if token:
            state.check_nonce(token[len(token) - len(self._nonce) :])
        self._token = token.removesuffix(self._nonce)

    def step(self) -> bytes:
        rows, token = self._one() if self._lease else self._all()
        return pack_answer(self._state.revision, ((rows, token and token + self._nonce),))

    def _one(self) -> tuple[list[Any], bytes]:
        if self._lease not in self._state.leases.by_id:
            return [], b""
        keys = self._state.leased.keys(self._lease)
        keys = keys[bisect_left(keys, self._token) :]
        count = len(first_within(LIST_BYTES_MAX, keys, len))
        return [self._row(self._lease, keys[:count])], keys[count] if count < len(keys) else b""

    def _all(self) -> tuple[list[Any], bytes]:
        rows: list[Any] = []
        work = size = 0
        for lease in self._state.leases.ids.since(int.from_bytes(self._token)):
            if work >= LEASE_KEYS_MAX or size >= LIST_BYTES_MAX:
                return rows, lease.to_bytes(8)
            keys = self._state.leased.keys(lease)
            rows.append(self._row(lease, keys[:_SHOWN_KEYS]))
            work += _ROW_WEIGHT + len(keys)
            size += sum(map(len, keys[:_SHOWN_KEYS]))
        return rows, b""

    def _row(self, lease: int, keys: tuple[bytes, ...]) -> tuple[Any, ...]:
        state = self._state
        state.work_us += _ROW_WEIGHT + state.leased.count(lease)
        ttl_ms, deadline, owner = state.leases.by_id[lease]
        return lease, ttl_ms, max(deadline - state.tick, 0), owner, state.leased.count(lease), keys

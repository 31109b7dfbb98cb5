"""Decides which writes the storage quota rejects.

The leader records its quota in each entry, so all replicas decide alike, whatever their settings.

- Below the quota, every write is accepted. The live data thus passes it by at most one write.
- A write that does not increase the live data is always accepted.
- A *claim* may use a margin, because clients take a lock or claim a job before they free space.
  It is a small write that puts a key on a lease, either conditionally or to join a lock's queue.
  That lease must have few keys, or be one that `take` has granted.

The margin starts at the size that the first claim finds, which may be far above a lowered quota.
Its end is replicated, so that restarts and elections cannot move it.

Rejected writes pass through the log. The leader cannot reject them earlier: it knows neither their
net effect nor that of the writes in flight, and would have to reject their whole message.
"""

from typing import NamedTuple

from dkv._errors import Code
from dkv._protocol import ops
from dkv._protocol.txn import TxnBody
from dkv_actors.core.kv.key_index import is_live, value_size
from dkv_actors.core.kv.lock_queues import is_contender
from dkv_actors.core.kv.records import MARGIN_RECORD, Records
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.txn import WriteSet
from dkv_actors.core.limits import (
    KEY_OVERHEAD_BYTES,
    MAX_CLAIM_BYTES,
    MAX_CLAIM_LEASE_KEYS,
    MIN_QUOTA_MARGIN_BYTES,
    QUOTA_LOCK_RESERVE_BYTES,
    QUOTA_MARGIN_DIVISOR,
)


class _Margin(NamedTuple):
    """The size of the live data up to which claims are accepted."""

    end_bytes: int

    def pack(self) -> bytes:
        return self.end_bytes.to_bytes(8)


def admit_below_quota(state: State, quota: int) -> bool:
    """Return whether any write is accepted now, and if so, discard the margin.

    Args:
        state: The state before the write.
        quota: The entry's quota in bytes, or 0 for none.
    """
    if 0 < quota <= state.keys.usage.live_bytes:
        return False
    if MARGIN_RECORD in state.records:
        state.records.remove(MARGIN_RECORD)
    return True


def enforce_quota(state: State, quota: int, txn: TxnBody, changes: WriteSet) -> None:
    """Check a transaction that is about to be written.

    Args:
        state: The state before the transaction.
        quota: The entry's quota in bytes, or 0 for none.
        txn: The transaction.
        changes: What it would write.

    Raises:
        OperationRejectedError: There is no room for the changes.
    """
    if admit_below_quota(state, quota):
        return
    growth = _growth_bytes(state, changes)
    if growth <= 0:
        return
    if growth > MAX_CLAIM_BYTES or not _is_claim(state, txn, changes):
        raise OperationRejectedError(Code.QUOTA_EXCEEDED)
    live_bytes = state.keys.usage.live_bytes
    limit = _open_margin(state.records, live_bytes)
    if len(changes) == 1:
        # Other claims may store keys without a lease too, and so use up the margin for good.
        limit += QUOTA_LOCK_RESERVE_BYTES
    if live_bytes + growth > limit:
        raise OperationRejectedError(Code.QUOTA_EXCEEDED)


def _growth_bytes(state: State, changes: WriteSet) -> int:
    growth = 0
    for key, write in changes.items():
        if is_live(latest := state.key_index.get(key)):
            growth -= KEY_OVERHEAD_BYTES + len(key) + value_size(latest)
        if write.value is not None:
            growth += KEY_OVERHEAD_BYTES + len(key) + len(write.value)
    return growth


def _is_claim(state: State, txn: TxnBody, changes: WriteSet) -> bool:
    is_conditional = bool(txn.compares) or any(
        type(op) is ops.Take or (type(op) is ops.Put and op.expected is not None) for op in txn.then
    )
    return any(
        (is_conditional or is_contender(key, write.lease))
        and (
            state.leased_keys.count(write.lease) < MAX_CLAIM_LEASE_KEYS
            or state.keeps_keys(write.lease)
        )
        for key, write in changes.items()
        if write.lease and write.value is not None
    )


def _open_margin(records: Records, live_bytes: int) -> int:
    """Return where the margin ends. If there is none yet, it starts at `live_bytes`."""
    if MARGIN_RECORD not in records:
        size = max(live_bytes // QUOTA_MARGIN_DIVISOR, MIN_QUOTA_MARGIN_BYTES)
        records.put(MARGIN_RECORD, _Margin(live_bytes + size))
    return int.from_bytes(records.get(MARGIN_RECORD))

"""Checks the guarantees of one lock, even while other clients tamper with its keys.

- Fairness: a client acquires the lock only if no older key has been queued without interruption.
- Mutual exclusion: fencing tokens increase, and no two clients consider themselves the holder.
- Fencing: at every revision, the `held` condition is false for all holders but the latest.
- The protected resource never accepts a write from an earlier holder after one from a later holder.

A client may wrongly consider itself the holder only if another client removed its key from the
queue, or a node's clock ran too fast. A process pause must not cause it. Fencing must always
work.

A fencing token is the create revision of a holder's key. `exempt_leases` are the leases of the
clients whose key was removed or that were affected by a fast clock. `held` is the transaction
condition (the fence) with which a holder guards its writes.
"""

from typing import NamedTuple

from dkv.client import AsyncPermit, Do
from dkv.client._txn import transact
from tests.support.model.interpreter import Item, items_within
from tests.support.model.store import ModelStore

LOCK = b"app/lock"
RESOURCE = b"app/resource"  # Each value starts with the writer's fencing token.


class _Holder(NamedTuple):
    permit: AsyncPermit
    key_item: Item  # The holder's key as it was created.


def _is_contender(item: Item) -> bool:
    return item.value is not None and item.key == b"%b/%x" % (LOCK, item.lease)


class LockCheck:
    def __init__(self, model: ModelStore, exempt_leases: set[int]) -> None:
        self._model = model
        self._exempt_leases = exempt_leases
        self._holders: list[_Holder] = []
        # The first version of each key that has been in the queue ever since.
        self._queued: dict[bytes, Item] = {}
        self._checked_revision = 0

    def keys(self) -> list[Item]:
        """Return all keys below the lock's name."""
        return items_within(self._model.keys, LOCK + b"/", LOCK + b"0")

    def queue(self) -> list[int]:
        """Return the fencing tokens of the keys that have been queued without interruption."""
        return sorted(item.create_revision for item in self._queued.values())

    def on_commit(self) -> None:
        while self._checked_revision < self._model.revision:
            self._checked_revision += 1
            for item in self._model.changes[self._checked_revision]:
                self._track_change(item)
            self._check_fences()

    def _track_change(self, change: Item) -> None:
        if not _is_contender(change):
            key_item = self._queued.pop(change.key, None)
            # A deletion by lease expiry carries the lease id. Any other change is tampering.
            if key_item and change.lease != key_item.lease:
                self._exempt_leases.add(key_item.lease)
        elif change.version == 1:
            self._queued[change.key] = change

    def _check_fences(self) -> None:
        revision = self._checked_revision
        for permit, key_item in self._holders[:-1]:
            if key_item.key in self._model.snapshots[revision]:
                # Encode a transaction with only this condition, and evaluate it in the model.
                _name, body, *_options = transact(Do.txn([permit.held])).op
                holds, *_ = self._model.read(body, revision)
                latest_token = self._holders[-1].key_item.create_revision
                assert not holds, (
                    f"fence {key_item.create_revision} holds after {latest_token} got the lock"
                )

    def acquired(self, permit: AsyncPermit) -> None:
        token = permit.token
        (key_item,) = self._model.changes[token]
        tokens = self.queue()
        assert all(token <= queued_token for queued_token in tokens), (
            f"{token} holds the lock before {tokens}"
        )
        self._holders.append(_Holder(permit, key_item))
        # Responses may arrive out of order.
        self._holders.sort(key=lambda holder: holder.key_item.create_revision)
        self._check_fences()
        if key_item.lease in self._exempt_leases:
            return
        assert token in tokens, f"{token} holds the lock without its key"
        assert self._holders[-1].key_item is key_item, f"token {token} comes after a higher one"
        for other, earlier in self._holders[:-1]:
            claims_lock = other.remaining and earlier.lease not in self._exempt_leases
            assert not claims_lock, f"{earlier.create_revision} and {token} both hold the lock"

    def finish(self) -> None:
        values = [
            item.value
            for changes in self._model.changes
            for item in changes
            if item.key == RESOURCE
        ]
        tokens = [int(value.split()[0]) for value in values if value]
        assert tokens == sorted(tokens), f"the resource has accepted an old token: {tokens}"

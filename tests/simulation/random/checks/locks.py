"""Checks one lock, whatever is written to its keys.

queue     A client gets the lock only if no older key has been a contender without a break.
tokens    They rise, and no two clients believe that they hold the lock.
fences    At each revision, `held` is true for no holder but the last one.
resource  It accepts no write of an earlier holder after one of a later holder.

A client may believe wrongly only if its lease is `excused`: another client has taken its key out of
the queue, or a node's clock was too fast. A pause is no excuse. The fences hold even then.
"""

from typing import Any, NamedTuple

from dkv.client import Compare, Do
from dkv.client.txn import transact
from tests.support.model.interpreter import Item, items_within
from tests.support.model.store import ModelStore

LOCK = b"app/lock"
RESOURCE = b"app/resource"  # its values begin with the writer's token


class _Holder(NamedTuple):
    lock: Any
    held: Compare
    own: Item  # its key as it was created


def _contends(item: Item) -> bool:
    return item.value is not None and item.key == b"%b/%x" % (LOCK, item.lease)


class LockCheck:
    def __init__(self, model: ModelStore, excused: set[int]) -> None:
        self._model = model
        self._excused = excused
        self._holders: list[_Holder] = []
        self._unbroken: dict[bytes, Item] = {}  # contenders as they were created
        self._checked = 0  # revision

    def keys(self) -> list[Item]:
        """Return all keys below the lock's name."""
        return items_within(self._model.keys, LOCK + b"/", LOCK + b"0")

    def queue(self) -> list[int]:
        """Return the tokens of the keys that have been contenders without a break."""
        return sorted(item.created for item in self._unbroken.values())

    def committed(self) -> None:
        while self._checked < self._model.revision:
            self._checked += 1
            for item in self._model.changes[self._checked]:
                self._follow(item)
            self._check_fences()

    def _follow(self, change: Item) -> None:
        if not _contends(change):
            own = self._unbroken.pop(change.key, None)
            if own and change.lease != own.lease:  # else the end of its lease has deleted it
                self._excused.add(own.lease)
        elif change.version == 1:
            self._unbroken[change.key] = change

    def _check_fences(self) -> None:
        revision = self._checked
        for _lock, held, own in self._holders[:-1]:
            if own.key in self._model.snapshots[revision]:
                holds = self._model.read(transact(Do.txn([held])).op[1], revision)[0]
                later = self._holders[-1].own.created
                assert not holds, f"the fence of {own.created} holds after {later} got the lock"

    def acquired(self, lock: Any, token: int) -> None:
        (own,) = self._model.changes[token]
        tokens = self.queue()
        assert all(token <= each for each in tokens), f"{token} holds the lock before {tokens}"
        self._holders.append(_Holder(lock, lock.held, own))
        self._holders.sort(key=lambda holder: holder.own.created)  # an answer may come late
        self._check_fences()
        if own.lease in self._excused:
            return
        assert token in tokens, f"{token} holds the lock without its key"
        assert self._holders[-1].own is own, f"token {token} comes after a higher one"
        for other, _held, earlier in self._holders[:-1]:
            believes = other.token == earlier.created and earlier.lease not in self._excused
            assert not believes, f"{earlier.created} and {token} hold"

    def finish(self) -> None:
        values = [x.value for each in self._model.changes for x in each if x.key == RESOURCE]
        tokens = [int(value.split()[0]) for value in values if value]
        assert tokens == sorted(tokens), f"the resource has accepted an old token: {tokens}"

"""`Slot`: lets the tasks of one process call their functions one at a time.

A write costs the cluster about as much as a message full of writes. So a slot admits the waiting
tasks in batches, which take their locks in one message, and release them in one. In between, each
claims its run only when the one before it has finished, so a crash costs at most one attempt.

If a call is slow, the rest of its batch give their locks back, and leave their runs to any replica
that is free. The slot then admits one task at a time, until a call is fast again.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from dkv._compat import timers

_MAX_BATCH_SIZE = 16
_SLOW_CALL_S = 0.5


class _SlotBatch:
    """Tasks that were admitted together. `on_empty` is called when the last has left."""

    def __init__(self, on_empty: Callable[[], None]) -> None:
        self.members: set[SlotPlace] = set()
        self.is_slow = False
        self.is_over = asyncio.Event()
        self._on_empty = on_empty
        self._waiting: dict[SlotPlace, asyncio.Future[bool]] = {}
        self._caller: SlotPlace | None = None
        self._timer: timers.Timer | None = None

    async def wait_to_call(self, member: SlotPlace) -> bool:
        if self.is_slow or member not in self.members:
            return False
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting[member] = future
        self._choose_caller()
        return await future

    def remove(self, member: SlotPlace) -> None:
        if member not in self.members:
            return
        self.members.remove(member)
        self._answer(member, may_call=False)
        if member is self._caller and self._timer:
            self._timer.cancel()
            self._caller = None
            self._choose_caller()
        if not self.members:
            self.is_over.set()
            self._on_empty()

    def _choose_caller(self) -> None:
        if self._caller is None and self._waiting:
            self._caller = next(iter(self._waiting))
            self._answer(self._caller, may_call=True)
            loop = asyncio.get_running_loop()
            self._timer = timers.call_later(loop, _SLOW_CALL_S, self._dismiss_the_others)

    def _dismiss_the_others(self) -> None:
        self.is_slow = True
        self.is_over.set()
        for member in list(self._waiting):
            self._answer(member, may_call=False)

    def _answer(self, member: SlotPlace, *, may_call: bool) -> None:
        if (future := self._waiting.pop(member, None)) and not future.done():
            future.set_result(may_call)


class SlotPlace:
    """A task's place in a batch. The task may now take its lock, and must call `leave`."""

    def __init__(self, batch: _SlotBatch) -> None:
        self._batch = batch
        batch.members.add(self)

    async def wait_to_call(self) -> bool:
        """Return True when the task may claim its run, or False if it must give up its lock."""
        return await self._batch.wait_to_call(self)

    def leave(self) -> None:
        """Let the next task claim its run. A second call does nothing."""
        self._batch.remove(self)

    async def wait_for_batch(self) -> None:
        """Leave, and wait until the others have finished, or one of them is slow."""
        self.leave()
        await self._batch.is_over.wait()


class Slot:
    """Admits waiting tasks in the order of their arrival."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[SlotPlace]] = deque()
        self._batch = _SlotBatch(self._admit_batch)

    @property
    def is_busy(self) -> bool:
        """Whether a task has a place."""
        return bool(self._batch.members)

    async def admit(self) -> SlotPlace:
        """Wait for a place."""
        future: asyncio.Future[SlotPlace] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        self._admit_batch()
        try:
            return await future
        except asyncio.CancelledError:
            if not future.cancelled():
                future.result().leave()
            raise

    def _admit_batch(self) -> None:
        if self.is_busy or not self._waiting:
            return
        size = 1 if self._batch.is_slow else _MAX_BATCH_SIZE
        batch = self._batch = _SlotBatch(self._admit_batch)
        while self._waiting and len(batch.members) < size:
            if not (future := self._waiting.popleft()).done():
                future.set_result(SlotPlace(batch))


class Slots(NamedTuple):
    """The slots with which the tasks of one process take turns. They may be the same slot.

    Attributes:
        healthy: The slot of tasks whose record shows no failure.
        failing: The slot of the others, whose attempts may go on failing slowly.
    """

    healthy: Slot
    failing: Slot

"""`ChildPool`: keeps a number of children ready, and replaces those that end."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from dkv._compat import timers
from dkv._errors import Misconfigured
from dkv._guard.control import track_descendants
from dkv._text.escaping import printable
from dkv.recipes._base import logger
from dkv.recipes._work_queue.processes.child import Child
from dkv.recipes._work_queue.processes.messages import Start

# The guards' deadlines are checked this many times per TTL. A claim is renewed three times.
_RENEWALS_PER_TTL = 20
_MAX_RENEWAL_INTERVAL_S = 1.0  # On macOS, that is also how often new descendants are noted.
# The pauses of a slot whose children keep failing, as after a bad deployment.
_FIRST_PAUSE_S = 0.5
_MAX_PAUSE_S = 30.0
_SLOW_START_S = 60.0


class ChildSlot:
    """The place of one child, and of its successors.

    Args:
        start_child: Starts a child.

    Attributes:
        child: The latest child.
        is_returned: Set while no job has this slot.
    """

    def __init__(self, start_child: Callable[[], Child]) -> None:
        self._start_child = start_child
        self.child = start_child()
        self.is_returned = asyncio.Event()
        self.is_returned.set()

    async def wait_until_ready(self) -> None:
        """Wait until the child is ready, or raise `Misconfigured`."""
        timer = timers.call_later(
            asyncio.get_running_loop(),
            _SLOW_START_S,
            logger.warning,
            f"a child process is still importing the handler after {_SLOW_START_S:g}s",
        )
        try:
            await self.child.wait_until_ready()
        finally:
            timer.cancel()

    async def restart(self) -> bool:
        """Replace a child that has ended. Return whether that has worked, or else log why not."""
        try:
            self.child = self._start_child()
            await self.wait_until_ready()
        except (Misconfigured, OSError) as error:
            logger.error("cannot replace a child process: %s", printable(str(error)))
            return False
        return True


class ChildPool:
    """The children of one worker.

    Args:
        start: The first message of each child.
        ttl: The TTL of the claims, in seconds.
        on_resize: Called with the number of slots that have a job or a ready child, if it changes.
    """

    def __init__(self, start: Start, ttl: float, on_resize: Callable[[int], None]) -> None:
        self._start = start
        self._interval_s = min(ttl / _RENEWALS_PER_TTL, _MAX_RENEWAL_INTERVAL_S)
        self._on_resize = on_resize
        self._slots: list[ChildSlot] = []
        self._idle: list[ChildSlot] = []
        self._size = 0

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the children, and keep them until the block ends.

        Raises:
            Misconfigured: One of the first children has not become ready.
        """
        self._tree = track_descendants()
        tasks = [asyncio.create_task(self._renew_deadlines())]
        try:
            for _ in range(self._start.options.processes):
                self._slots.append(self._create_slot())
            for slot in self._slots:
                await slot.wait_until_ready()
                self._add(slot)
            tasks += [asyncio.create_task(self._keep_filled(slot)) for slot in self._slots]
            yield
        finally:
            for task in tasks:
                task.cancel()
            for slot in self._slots:
                slot.child.retire()
            for slot in self._slots:
                await slot.child.has_ended.wait()

    def take(self) -> ChildSlot | None:
        """Lend a slot to a job, unless all have a job or are waiting for a new child."""
        if not self._idle:
            return None
        slot = self._idle.pop()  # The last one to be used has the warmest caches.
        slot.is_returned.clear()
        return slot

    def give_back(self, slot: ChildSlot) -> None:
        """Return the result of `take`."""
        slot.is_returned.set()
        if slot.child.is_usable:
            self._idle.append(slot)
        else:
            slot.child.retire()
            self._resize(-1)

    def _create_slot(self) -> ChildSlot:
        try:
            return ChildSlot(lambda: Child(self._start, self._tree))
        except OSError as error:
            raise Misconfigured(f"cannot start a child process: {error}; start fewer") from error

    def _add(self, slot: ChildSlot) -> None:
        self._idle.append(slot)
        self._resize(+1)

    def _resize(self, change: int) -> None:
        self._size += change
        self._on_resize(self._size)

    async def _keep_filled(self, slot: ChildSlot) -> None:
        while True:
            await slot.child.has_ended.wait()
            await slot.is_returned.wait()
            if not (slot.child.has_ended.is_set() and slot.is_returned.is_set()):
                continue  # A job has replaced the child by itself.
            pause_s = _FIRST_PAUSE_S
            if slot in self._idle:
                self._idle.remove(slot)
                self._resize(-1)
                logger.warning("replacing an idle child process: %s", slot.child.describe_end())
                await timers.sleep(pause_s)
            while not await slot.restart():
                await timers.sleep(pause_s)
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)
            self._add(slot)

    async def _renew_deadlines(self) -> None:
        while True:
            for slot in self._slots:
                slot.child.renew()
            self._tree.track()
            await timers.sleep(self._interval_s)

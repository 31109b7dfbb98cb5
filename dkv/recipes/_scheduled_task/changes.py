"""`ChangeFeed`: one watch that tells any number of tasks when their keys have changed.

The feed carries no state. It only makes a task read its keys again, so a late event costs time,
and the conditions of the task's writes keep it safe.
"""

import asyncio
import math
from contextlib import suppress
from datetime import datetime

from dkv import lowlevel
from dkv._compat import timers
from dkv.client import AsyncClient, Compacted, Event, RequestError
from dkv.recipes._base import AsyncBackgroundRecipe, RetryPause, to_text
from dkv.recipes._scheduled_task.keys import CONTROLS, RUN_LOCK, START_LOCK


class TaskChanges:
    """The latest revisions at which the keys of one task are known to have changed."""

    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv
        self.reset()

    def reset(self) -> None:
        """Forget the changes so far. Call this before each read, which will see them."""
        self._revision = 0.0
        self._control_revision = 0.0
        self._changed = asyncio.Event()  # A task may be restarted in another event loop.

    def note(self, revision: float, *, is_control: bool) -> None:
        """Record a change of a lock, or else of a pause or request."""
        self._revision = max(self._revision, revision)
        if is_control:
            self._control_revision = max(self._control_revision, revision)
        self._changed.set()

    def note_record(self, revision: int) -> None:
        """Record a change of the record. It wakes nobody, as its writer still holds a lock."""
        self._revision = max(self._revision, revision)

    def has_changed_since(self, revision: int) -> bool:
        """Return whether a read at this revision is known to be outdated."""
        return self._revision > revision

    async def wait_for_change(self, revision: int) -> None:
        """Wait until a lock, pause or request has changed after `revision`."""
        while not self.has_changed_since(revision):
            await self._wait(None)

    async def sleep_until(self, end: datetime | None, revision: int) -> None:
        """Wait for a time, if any, or until a pause or request has changed after `revision`."""
        end_s = end.timestamp() if end else math.inf
        while self._control_revision <= revision:
            if not (seconds := lowlevel.sleep_step(self._kv, end_s)):
                return
            await self._wait(seconds)

    async def _wait(self, timeout: float | None) -> None:
        self._changed.clear()
        with suppress(TimeoutError):
            async with timers.timeout(timeout):
                await self._changed.wait()


class ChangeFeed(AsyncBackgroundRecipe):
    """Watches a prefix for the tasks that have subscribed.

    Args:
        kv: The client.
        prefix: It must cover the locks, pauses and requests of those tasks.
    """

    def __init__(self, kv: AsyncClient, prefix: bytes) -> None:
        super().__init__(kv, f"watch of {to_text(prefix)!r}")
        self._prefix = prefix
        self._tasks: dict[bytes, TaskChanges] = {}

    def subscribe(self, name: bytes) -> TaskChanges:
        """Return the changes of the task whose record has this key."""
        return self._tasks.setdefault(name, TaskChanges(self._kv))

    async def _run(self) -> None:
        self._set_ready()
        await self.follow()

    async def follow(self) -> None:
        """Pass on the changes until cancelled. This is an alternative to `start`."""
        pause = RetryPause(self._kv, f"watch the keys under {to_text(self._prefix)!r}")
        while True:
            try:
                with suppress(Compacted):
                    await self._watch(pause)
            except RequestError as error:
                await pause.after(error)

    async def _watch(self, pause: RetryPause) -> None:
        async with self._kv.watch(prefix=self._prefix) as watch:
            pause.record_success()
            for changes in self._tasks.values():  # Anything may have changed before the watch.
                changes.note(math.inf, is_control=True)
            async for event in watch:
                self._dispatch(event)

    def _dispatch(self, event: Event) -> None:
        folder = event.key.rpartition(b"/")[0]
        name, _, part = folder.rpartition(b"/")
        is_control = part + b"/" == CONTROLS
        if (is_control or part in (RUN_LOCK, START_LOCK)) and (changes := self._tasks.get(name)):
            changes.note(event.mod_revision, is_control=is_control)
        elif changes := self._tasks.get(event.key):
            changes.note_record(event.mod_revision)

"""`EntryList`: records which entries an application's beats have.

A task's record cannot tell an outage, whose run is made up, from a time in which the entry was
removed. So each beat stores its entries when it starts, and looks for them in the list before that.

In a rolling deployment, beats with different entries start and stop in any order, and the list must
end up with the entries of those that remain. So a beat also writes the list when it stops, and the
beats that are still up correct that. They do not answer a running beat, which would never end.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct

from dkv import lowlevel
from dkv._compat import timers
from dkv._errors import before_write
from dkv._stored_json import decode_or_none
from dkv.client import AsyncClient, Do, If, RequestError
from dkv.recipes._base import AsyncBackgroundRecipe, RetryPause, to_bytes
from dkv.recipes._permit import wait_for_change
from dkv.recipes._scheduled_task.planner import Absence
from dkv.recipes._scheduled_task.task import Presence

_KEY_SUFFIX = ".beat-entries"
# For how long a difference between the beats' entries is put down to a deployment.
_DEPLOYMENT_S = 3_600.0
# A beat that was killed has written nothing when it stopped.
_REFRESH_INTERVAL_S = 3_600.0
# A task whose record is damaged never starts, and must not keep the others out of the list.
_TASK_START_TIMEOUT_S = 60.0
_CLOSE_TIMEOUT_S = 2.0
_UnixTime = Annotated[float, Meta(ge=0, le=1e11)]


class _Listing(Struct, frozen=True):
    """The value of the list's key.

    Attributes:
        entries: For each entry, the latest start of a beat that has it.
        removed: For each entry that was removed recently, from when its runs are not made up.
        written_at: When a beat wrote this.
        stopping: Whether that beat was stopping.
    """

    entries: dict[str, _UnixTime]
    removed: dict[str, _UnixTime]
    written_at: _UnixTime
    stopping: bool

    def recently_removed(self, now_s: float) -> dict[str, float]:
        return {name: at_s for name, at_s in self.removed.items() if now_s < at_s + _DEPLOYMENT_S}


class _Stored(NamedTuple):
    listing: _Listing | None
    mod_revision: int
    store_revision: int


class EntryList(AsyncBackgroundRecipe):
    """Keeps the list up to date, and tells each task whether it has been absent.

    Start it with the tasks, which wait until it has read the list.

    Args:
        kv: The client.
        prefix: The prefix of the application's schedules.
        names: The names of this beat's entries.

    Attributes:
        entries: What to give the task of each entry, by the entry's name.
    """

    def __init__(self, kv: AsyncClient, prefix: str, names: Iterable[str]) -> None:
        super().__init__(kv, f"list of entries {prefix + _KEY_SUFFIX!r}")
        self._key = to_bytes(prefix + _KEY_SUFFIX)
        self._pause = RetryPause(kv, f"update the {self._description}")
        self._started_s = lowlevel.wall_time(kv)
        self._absences: dict[str, Absence] = {}
        self._has_read = asyncio.Event()
        self.entries = {
            name: Presence(partial(self._find_absence, name), asyncio.Event()) for name in names
        }

    async def _find_absence(self, name: str) -> Absence | None:
        await self._has_read.wait()
        return self._absences.get(name)

    async def _run(self) -> None:
        self._set_ready()
        try:
            while True:
                try:
                    await self._follow()
                except RequestError as error:
                    await self._pause.after(error)
        except asyncio.CancelledError:
            with suppress(RequestError, TimeoutError):  # The list stays as after a crash.
                async with timers.timeout(_CLOSE_TIMEOUT_S):
                    await self._write(is_stopping=True)
            raise

    async def _follow(self) -> None:
        await self._read()
        await self._wait_for_absent_tasks()
        while True:
            await self._write(is_stopping=False)
            with suppress(TimeoutError):
                async with timers.timeout(_REFRESH_INTERVAL_S):
                    await self._wait_until_outdated()

    async def _wait_until_outdated(self) -> None:
        while True:
            listing, _, revision = await self._read()
            if listing is None or (listing.stopping and {*listing.entries} != {*self.entries}):
                return
            await wait_for_change(self._kv, revision, self._pause, key=self._key)

    async def _wait_for_absent_tasks(self) -> None:
        with suppress(TimeoutError):
            async with timers.timeout(_TASK_START_TIMEOUT_S):
                for name in self._absences:
                    await self.entries[name].is_stored.wait()

    async def _read(self) -> _Stored:
        with before_write():
            outcome = await self._kv.txn(then=[Do.get(self._key)], consistency="linearizable")
        (item,) = outcome.results
        # The next write replaces a damaged list.
        listing = None if item is None else decode_or_none(item.value, _Listing)
        # Without a list, as after an upgrade, no entry is known to have been absent.
        if listing and not self._has_read.is_set():
            removed = listing.recently_removed(self._started_s)
            self._absences = {
                name: Absence(_to_time(removed.get(name, 0)), _to_time(listing.written_at))
                for name in self.entries.keys() - listing.entries.keys()
            }
        self._has_read.set()
        return _Stored(listing, item.mod_revision if item else 0, outcome.store_revision)

    async def _write(self, *, is_stopping: bool) -> None:
        while True:
            stored = await self._read()
            value = msgspec.json.encode(self._update(stored.listing, is_stopping))
            is_unchanged = If.mod_revision(self._key) == stored.mod_revision
            if await self._kv.txn([is_unchanged], [Do.put(self._key, value)]):
                return

    def _update(self, listing: _Listing | None, is_stopping: bool) -> _Listing:
        now_s = lowlevel.wall_time(self._kv)
        before = listing.entries if listing else {}
        removed = listing.recently_removed(now_s) if listing else {}
        for name in before.keys() - self.entries.keys():
            # If a newer beat has the entry, this one is probably about to be replaced.
            is_newer = before[name] > self._started_s
            removed[name] = now_s + _DEPLOYMENT_S if is_newer else self._started_s
        entries = {}
        for name, presence in self.entries.items():
            # Once an entry is listed, the next beat to start makes up what its record calls for.
            if name in before or name not in self._absences or presence.is_stored.is_set():
                entries[name] = max(before.get(name, 0), self._started_s)
                removed.pop(name, None)
        return _Listing(entries, removed, now_s, is_stopping)


def _to_time(unix_s: float) -> datetime:
    return datetime.fromtimestamp(unix_s, UTC)

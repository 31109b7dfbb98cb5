"""The part of the tree of keys that one page shows, kept up to date.

Owns: how a flat range of keys becomes rows of keys and folders, and when the rows are read again.

The nodes know no folders. A list that has reached a folder continues after that folder, so the cost
of a page depends on its rows, and not on the number of keys below them.
"""

import asyncio
import time
from base64 import b64encode
from contextlib import suppress
from typing import Any

from dkv.client import AsyncClient, Item, RequestError
from dkv.errors import Code, Compacted
from dkv.protocol.ranges import end_of_prefix

ROWS_MAX = 100  # of a page
_KEYS_AT_ONCE = 32  # few, because all but one are read in vain if they are in one folder
_REST_S = 0.1  # between two readings, beside the time that the first one took
_AGAIN_S = 1.0  # after an error
_QUIET_S = 30.0  # read again without a change: a new grant wakes no watch


class Tree:
    """The keys and folders that begin with `prefix`, from `prefix + start` on.

    `listing` is what the page is told: `rows`, the `next` page's first name or None, and whether
    grants hide keys (`partial`); or `why` they are not known. A row is [name] for a folder, and
    [name, revision, has a lease] for a key. Names are whole, and in base64."""

    def __init__(self, kv: AsyncClient, prefix: bytes, start: bytes) -> None:
        self._kv = kv
        self._prefix = prefix
        self._start = prefix + start
        self._is_restricted = False  # remembered, because a node logs each refusal
        self._unread = 0  # the first revision that the rows may lack
        self.listing: dict[str, Any] = {}

    async def follow(self) -> None:
        """Read the rows, and again after each change, until this is cancelled."""
        while True:
            try:
                began = time.monotonic()
                prefixes = await self.read()
                await asyncio.sleep(_REST_S + time.monotonic() - began)
                await self._wait_for_change(prefixes)
            except RequestError as error:
                self.listing = {"why": str(error)}
                await asyncio.sleep(_AGAIN_S)

    async def read(self) -> list[bytes]:
        """Set `listing`, and return the prefixes that it covers. Raises `RequestError`."""
        prefixes = await self._granted() if self._is_restricted else [self._prefix]
        try:
            found = await self._first_rows(prefixes)
        except RequestError as error:
            if error.code is not Code.DENIED or self._is_restricted:
                raise
            self._is_restricted = True
            return await self.read()
        rows = [
            [b64encode(name).decode(), *((key.key_revision, key.lease != 0) if key else ())]
            for name, key in found.items()
        ]
        following = rows.pop()[0] if len(rows) > ROWS_MAX else None
        self.listing = {"rows": rows, "next": following, "partial": prefixes != [self._prefix]}
        return prefixes

    async def _granted(self) -> list[bytes]:
        """The parts of the prefix that the certificate may read, in order."""
        access = await self._kv.access()  # only the own name, because admins are not restricted
        if not access.names and not access.required:
            return [self._prefix]
        parts: list[bytes] = []
        for prefix in sorted(grant.prefix for each in access.names.values() for grant in each):
            if self._prefix.startswith(prefix):
                return [self._prefix]
            if prefix.startswith(self._prefix) and not (parts and prefix.startswith(parts[-1])):
                parts.append(prefix)
        return parts

    async def _first_rows(self, prefixes: list[bytes]) -> dict[bytes, Item | None]:
        """One row more than a page has, by name. None is a folder."""
        self._unread = 0
        found: dict[bytes, Item | None] = {}
        for prefix in prefixes:
            start = max(prefix, self._start)
            end = end_of_prefix(prefix)
            while not end or start < end:
                page = await self._kv.page(
                    start=start, end=end, limit=_KEYS_AT_ONCE, keys_only=True
                )
                self._unread = self._unread or page.revision + 1
                for item in page.items:
                    directory = self._folder_of(item.key)
                    found[directory or item.key] = None if directory else item
                    if len(found) > ROWS_MAX:
                        return found
                if not page.token:
                    break
                # A key is read twice, because the name after the longest key would be too long.
                start = end_of_prefix(directory) if directory else item.key
        return found

    def _folder_of(self, key: bytes) -> bytes:
        """The key up to the first slash after the prefix; empty if there is none."""
        return key[: key.find(b"/", len(self._prefix)) + 1]

    async def _wait_for_change(self, prefixes: list[bytes]) -> None:
        watches = [self._kv.watch(prefix=each, revision=self._unread) for each in prefixes]
        waits = [asyncio.create_task(watch.next()) for watch in watches]
        waits.append(asyncio.create_task(asyncio.sleep(_QUIET_S)))
        try:
            done, _rest = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            with suppress(Compacted):  # then much has changed
                done.pop().result()
        finally:
            for wait in waits:
                wait.cancel()
            for watch in watches:
                await watch.close()
            await asyncio.gather(*waits, return_exceptions=True)

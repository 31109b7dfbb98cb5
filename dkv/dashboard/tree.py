"""Present the flat key space as a tree of keys and folders, like a file browser.

A folder is a key prefix that ends in a slash. After finding one key in a folder, the scan skips the
rest of that folder. The cost of a listing thus depends on how many rows it shows, and not on how
many keys the folders contain.
"""

import asyncio
import time
from base64 import b64encode
from contextlib import suppress

from dkv.client import AsyncClient, Item, RequestError
from dkv.dashboard.payloads import FolderRow, KeyRow, TreeListing
from dkv.errors import Code, Compacted
from dkv.protocol.ranges import end_of_prefix

MAX_ROWS_PER_PAGE = 100
_SCAN_BATCH_SIZE = 32  # Small, because only the first key of each folder is useful.
_MIN_REFRESH_INTERVAL_S = 0.1
_MAX_REFRESH_INTERVAL_S = 30.0  # New permissions can reveal keys without triggering a watch.
_RETRY_DELAY_S = 1.0


class Tree:
    """One page of the keys and folders under `prefix`, starting at the key `prefix + start`.

    Attributes:
        listing: The result of the last refresh.
    """

    def __init__(self, kv: AsyncClient, prefix: bytes, start: bytes) -> None:
        self._kv = kv
        self._prefix = prefix
        self._start = prefix + start
        # Set once a scan has been denied. Repeating that scan would fill the node's log with
        # denials, so later scans cover only the prefixes that the client may read.
        self._is_restricted = False
        self._watch_revision = 0  # The first revision that the listing may not reflect.
        self.listing: TreeListing = {}

    async def follow(self) -> None:
        """Keep `listing` up to date until cancelled."""
        while True:
            try:
                start_s = time.monotonic()
                prefixes = await self.refresh()
                duration_s = time.monotonic() - start_s
                await asyncio.sleep(_MIN_REFRESH_INTERVAL_S + duration_s)
                await self._wait_for_change(prefixes)
            except RequestError as error:
                self.listing = {"problem": str(error)}  # The frontend displays this error.
                await asyncio.sleep(_RETRY_DELAY_S)

    async def refresh(self) -> list[bytes]:
        """Update `listing`, and return the key prefixes that it covers.

        Raises:
            RequestError: The keys could not be read.
        """
        prefixes = await self._fetch_readable_prefixes() if self._is_restricted else [self._prefix]
        try:
            children = await self._scan(prefixes)
        except RequestError as error:
            if error.code is not Code.DENIED or self._is_restricted:
                raise
            self._is_restricted = True
            return await self.refresh()
        rows = [_build_row(name, item) for name, item in children.items()]
        next_name = rows.pop().name if len(rows) > MAX_ROWS_PER_PAGE else None
        # "partial" tells the frontend that missing permissions may hide some keys.
        self.listing = {"rows": rows, "next": next_name, "partial": prefixes != [self._prefix]}
        return prefixes

    async def _fetch_readable_prefixes(self) -> list[bytes]:
        """Return the sorted, disjoint prefixes within the tree that the certificate may read."""
        # `access.names` maps client names to their grants, which are permissions for a prefix. Only
        # admins see the grants of other clients. This client was denied a scan, so it is not an
        # admin, and all grants in the response are its own.
        access = await self._kv.access.rules()
        # A client without grants may read everything, unless the cluster requires grants.
        if not access.names and not access.required:
            return [self._prefix]
        prefixes: list[bytes] = []
        for prefix in sorted(grant.prefix for grants in access.names.values() for grant in grants):
            if self._prefix.startswith(prefix):
                return [self._prefix]
            if prefix.startswith(self._prefix) and not (
                prefixes and prefix.startswith(prefixes[-1])
            ):
                prefixes.append(prefix)
        return prefixes

    async def _scan(self, prefixes: list[bytes]) -> dict[bytes, Item | None]:
        """Return a page of rows plus the next page's first row, by name. Folders map to None."""
        self._watch_revision = 0
        children: dict[bytes, Item | None] = {}
        for prefix in prefixes:
            start = max(prefix, self._start)
            end = end_of_prefix(prefix)
            while not end or start < end:
                page = await self._kv.page(
                    start=start, end=end, limit=_SCAN_BATCH_SIZE, keys_only=True
                )
                self._watch_revision = self._watch_revision or page.revision + 1
                for item in page.items:
                    folder = self._containing_folder(item.key)
                    children[folder or item.key] = None if folder else item
                    if len(children) > MAX_ROWS_PER_PAGE:
                        return children
                if not page.token:  # The last page has no continuation token.
                    break
                # If the last key is in a folder, continue after that folder. Otherwise, continue at
                # the last key itself. Starting just after it would require appending a zero byte,
                # which might exceed the key size limit.
                start = end_of_prefix(folder) if folder else item.key
        return children

    def _containing_folder(self, key: bytes) -> bytes:
        """Return the key up to the first slash after the prefix, or b"" without such a slash."""
        return key[: key.find(b"/", len(self._prefix)) + 1]

    async def _wait_for_change(self, prefixes: list[bytes]) -> None:
        watches = [
            self._kv.watch(prefix=prefix, revision=self._watch_revision) for prefix in prefixes
        ]
        tasks = [asyncio.create_task(watch.next()) for watch in watches]
        tasks.append(asyncio.create_task(asyncio.sleep(_MAX_REFRESH_INTERVAL_S)))
        try:
            done, _pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            with suppress(Compacted):  # Changes may have been missed, so a refresh is due.
                done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            for watch in watches:
                await watch.close()
            await asyncio.gather(*tasks, return_exceptions=True)


def _build_row(name: bytes, item: Item | None) -> KeyRow | FolderRow:
    encoded_name = b64encode(name).decode()
    if item is None:
        return FolderRow(encoded_name)
    return KeyRow(encoded_name, item.mod_revision, has_lease=item.lease != 0)

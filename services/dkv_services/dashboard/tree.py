"""Present the flat key space as a tree of keys and folders, like a file browser.

A folder is a key prefix that ends in a slash. After finding one key in a folder, the scan skips the
rest of that folder. The cost of a listing thus depends on how many rows it shows, and not on how
many keys the folders contain.
"""

import asyncio
import time
from base64 import b64encode
from contextlib import suppress
from typing import NamedTuple

from dkv._errors import Code, Compacted, Invalid
from dkv._protocol.ranges import KeyRange, end_of_prefix
from dkv.client import AsyncClient, Item, RequestError
from dkv_services.admin.readable_ranges import fetch_readable_ranges
from dkv_services.dashboard.payloads import FolderRow, KeyRow, TreeListing

MAX_ROWS_PER_PAGE = 100
_SCAN_BATCH_SIZE = 32  # Small, because only the first key of each folder is useful.
_MIN_REFRESH_INTERVAL_S = 0.1
_MAX_REFRESH_INTERVAL_S = 30.0  # New permissions can reveal keys without triggering a watch.
_UNWATCHED_REFRESH_INTERVAL_S = 2.0  # The client can watch only keys and prefixes.
_RETRY_DELAY_S = 1.0


class _Scan(NamedTuple):
    """The result of scanning some ranges.

    Attributes:
        children: A page of rows plus the next page's first row, by name. Folders map to None.
        rejected: The ranges that the cluster refuses to list, with its reasons.
    """

    children: dict[bytes, Item | None]
    rejected: dict[KeyRange, str]


class Tree:
    """One page of the keys and folders under `prefix`, starting at the key `prefix + start`.

    Attributes:
        listing: The result of the last refresh.
    """

    def __init__(self, kv: AsyncClient, prefix: bytes, start: bytes) -> None:
        self._kv = kv
        self._prefix = prefix
        self._range = KeyRange.under(prefix)
        self._start = prefix + start
        # Set once a scan has been denied. Repeating that scan would fill the node's log with
        # denials, so later scans cover only the ranges that the client may read.
        self._is_restricted = False
        self._watch_revision = 0  # The first revision that the listing may not reflect.
        self.listing: TreeListing = {}

    async def follow(self) -> None:
        """Keep `listing` up to date until cancelled."""
        while True:
            try:
                start_s = time.monotonic()
                ranges = await self.refresh()
                duration_s = time.monotonic() - start_s
                await asyncio.sleep(_MIN_REFRESH_INTERVAL_S + duration_s)
                await self._wait_for_change(ranges)
            except RequestError as error:
                self.listing = {"problem": str(error)}  # The frontend displays this error.
                await asyncio.sleep(_RETRY_DELAY_S)

    async def refresh(self) -> list[KeyRange]:
        """Update `listing`, and return the key ranges that it covers.

        Raises:
            RequestError: The keys could not be read.
        """
        ranges = [self._range]
        if self._is_restricted:
            ranges = await fetch_readable_ranges(self._kv, self._range)
        try:
            scan = await self._scan(ranges)
        except RequestError as error:
            if error.code is not Code.DENIED or self._is_restricted:
                raise
            self._is_restricted = True
            return await self.refresh()
        rows = [_build_row(name, item) for name, item in scan.children.items()]
        next_name = rows.pop().name if len(rows) > MAX_ROWS_PER_PAGE else None
        # "partial" tells the frontend that missing permissions may hide some keys.
        self.listing = {"rows": rows, "next": next_name, "partial": ranges != [self._range]}
        if scan.rejected:
            error_text = next(iter(scan.rejected.values()))
            self.listing["problem"] = f"Some keys cannot be listed: {error_text}"
        return [key_range for key_range in ranges if key_range not in scan.rejected]

    async def _scan(self, ranges: list[KeyRange]) -> _Scan:
        self._watch_revision = 0
        scan = _Scan({}, {})
        for key_range in ranges:
            try:
                await self._scan_range(key_range, scan.children)
            except Invalid as error:  # A permission's bounds may be longer than those of a list.
                scan.rejected[key_range] = str(error)
            if len(scan.children) > MAX_ROWS_PER_PAGE:
                break
        return scan

    async def _scan_range(self, key_range: KeyRange, children: dict[bytes, Item | None]) -> None:
        """Add the range's rows to `children`, until that holds one more than a page."""
        start = max(key_range.start, self._start)
        end = key_range.end
        while not end or start < end:
            page = await self._kv.page(start=start, end=end, limit=_SCAN_BATCH_SIZE, keys_only=True)
            self._watch_revision = self._watch_revision or page.store_revision + 1
            for item in page.items:
                folder = self._containing_folder(item.key)
                children[folder or item.key] = None if folder else item
                if len(children) > MAX_ROWS_PER_PAGE:
                    return
            if not page.token:  # The last page has no continuation token.
                return
            # If the last key is in a folder, continue after that folder. Otherwise, continue at the
            # last key itself. Starting just after it would require appending a zero byte, which
            # might exceed the key size limit.
            start = end_of_prefix(folder) if folder else item.key

    def _containing_folder(self, key: bytes) -> bytes:
        """Return the key up to the first slash after the prefix, or b"" without such a slash."""
        return key[: key.find(b"/", len(self._prefix)) + 1]

    async def _wait_for_change(self, ranges: list[KeyRange]) -> None:
        watches = []
        interval_s = _MAX_REFRESH_INTERVAL_S
        for start, end in ranges:
            if end == end_of_prefix(start):
                watches.append(self._kv.watch(prefix=start, revision=self._watch_revision))
            elif end == start + b"\0":
                watches.append(self._kv.watch(start, revision=self._watch_revision))
            else:
                interval_s = _UNWATCHED_REFRESH_INTERVAL_S
        tasks = [asyncio.create_task(watch.next()) for watch in watches]
        tasks.append(asyncio.create_task(asyncio.sleep(interval_s)))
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

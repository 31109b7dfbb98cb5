"""Poll the leases and locks while a browser is connected.

The cluster has no list of locks. As in etcd, each contender for a lock creates a key NAME/LEASE_ID,
so locks are discovered from the keys attached to leases.

The work per poll is bounded, regardless of the number of leases: a poll reads the first page of
leases, one of the later pages, and the contenders of a few locks. A value is read only if its
contender is displayed, and is not read again until it changes. The history of a lock is read once
per holder.
"""

import asyncio
from contextlib import suppress
from itertools import pairwise

from dkv._protocol import ops
from dkv._protocol.results import HistoryResult, LeasesResult, LeaseStatus
from dkv.client import AsyncClient, Compacted, Denied, Item, RequestError
from dkv.client._locks.contenders import parse_lock_name, sort_contenders
from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.payloads import ContenderRow, HeldSince, LeaseRow, LeaseTables, LockRow
from dkv_services.formatting.json_values import to_json_value
from dkv_services.formatting.text import format_lease_id

MAX_LEASES_SHOWN = 100
MAX_LOCKS_SHOWN = 50
MAX_WAITERS_SHOWN = 5
# The most keys read for one lock. A poll also stops once it has read this many keys in total.
MAX_CONTENDER_KEYS = 1_000
MAX_VALUE_CHARACTERS = 100
# A poll stops after the current lock once it has read this many bytes of values.
_VALUE_BYTES_PER_POLL = 1024 * 1024
_LOCKS_PER_POLL = 20
_POLL_INTERVAL_S = 1.0
# How far the history is searched for the moment at which a lock was handed over.
_MAX_PREDECESSORS = 5
_MAX_VERSIONS = 20


class LeasePoller:
    """Scans the leases incrementally, and refreshes the known locks round-robin."""

    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv
        self._has_multiple_pages = False
        self._next_page_token = b""
        # What remains of the current poll's limits.
        self._key_budget = 0
        self._value_budget_bytes = 0
        # The locks by name, in refresh order. The value is None until the lock has been read.
        self._locks: dict[bytes, LockRow | None] = {}

    async def run(self, model: ClusterModel) -> None:
        """Keep `model.leases` up to date until cancelled."""
        while True:
            if model.open_streams:  # Each connected browser tab has one event stream.
                model.leases = await self.poll_once()
            else:
                self._invalidate()
                model.leases = {}
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def poll_once(self) -> LeaseTables:
        """Advance the scan, and return the tables to display."""
        try:
            leases = await self._scan_leases()
            is_at_lock_limit = len(self._locks) >= MAX_LOCKS_SHOWN
            await self._refresh_locks()
        except RequestError as error:
            self._invalidate()
            return {"problem": str(error)}  # The frontend shows this message instead of the tables.
        leases.sort(key=lambda lease: (not lease.keys, lease.keys))
        return {
            "rows": [_build_lease_row(lease) for lease in leases[:MAX_LEASES_SHOWN]],
            "locks": [lock for _name, lock in sorted(self._locks.items()) if lock],
            "more_leases": len(leases) > MAX_LEASES_SHOWN or self._has_multiple_pages,
            "more_locks": is_at_lock_limit or self._has_multiple_pages,
        }

    def _invalidate(self) -> None:
        # Keep only the lock names, so that a former holder is not displayed as the current holder.
        self._locks = dict.fromkeys(self._locks)
        # Restart the scan, because a cluster that has been recreated would reject the page token.
        self._next_page_token = b""

    async def _scan_leases(self) -> list[LeaseStatus]:
        """Discover lock names in up to two pages of leases, and return the first page."""
        first_page, token = await self._read_page(b"")
        later_page: list[LeaseStatus] = []
        self._has_multiple_pages = bool(token)
        if token:
            later_page, self._next_page_token = await self._read_page(
                self._next_page_token or token
            )
        for lease in first_page + later_page:
            for key in lease.keys:
                if len(self._locks) < MAX_LOCKS_SHOWN and (name := parse_lock_name(key, lease.id)):
                    self._locks.setdefault(name, None)
        return first_page

    async def _read_page(self, token: bytes) -> tuple[list[LeaseStatus], bytes]:
        page = LeasesResult.from_wire((await self._kv.execute(ops.Leases(token=token))).result)
        return page.leases, page.token

    async def _refresh_locks(self) -> None:
        self._key_budget = MAX_CONTENDER_KEYS
        self._value_budget_bytes = _VALUE_BYTES_PER_POLL
        for name in list(self._locks)[:_LOCKS_PER_POLL]:
            previous = self._locks.pop(name)
            try:
                lock = await self._read_lock(name, previous)
            except Denied:  # The certificate may read its own key, but not the other contenders'.
                continue
            if lock:
                self._locks[name] = lock
            if self._key_budget <= 0 or self._value_budget_bytes <= 0:
                return

    async def _read_lock(self, name: bytes, previous: LockRow | None) -> LockRow | None:
        """Read a lock's holder and first waiters. Return None if the lock is free."""
        # `full` adds the author.
        page = await self._kv.page(name + b"/", limit=MAX_CONTENDER_KEYS, keys_only=True, full=True)
        self._key_budget -= page.count
        contenders = sort_contenders(name, page.items)
        if not contenders:
            return None
        # If there are more pages, the holder may be on any of them, so the order is unknown.
        queue = [] if page.token else contenders[: 1 + MAX_WAITERS_SHOWN]
        cached = previous["queue"] if previous else []
        rows = [await self._read_contender(item, cached) for item in queue]
        if not rows:
            held_since = None
        elif previous and cached and _identify(cached[0]) == _identify(rows[0]):
            held_since = previous["held_since"]
        else:
            held_since = await self._read_held_since(name, queue[0])
        return {
            "name": to_json_value(name),
            "queue": rows,
            "count": len(contenders),
            "held_since": held_since,
        }

    async def _read_held_since(self, name: bytes, holder: Item) -> HeldSince | None:
        """Return when the holder acquired the lock, as far as the store can still tell."""
        with suppress(Compacted):
            if timestamp_ms := await self._find_acquisition(name, holder):
                return {"timestamp_ms": timestamp_ms, "is_exact": True}
        # A key's timestamp is that of its last write, which may be later than the acquisition.
        if holder.version == 1 and holder.timestamp_ms:
            return {"timestamp_ms": holder.timestamp_ms, "is_exact": False}
        return None

    async def _find_acquisition(self, name: bytes, holder: Item) -> int | None:
        """Return the time of the change that put the holder first in the queue, if it is found.

        That is the creation of its key, or else the departure of the last contender ahead of it.
        """
        revision = holder.create_revision
        departure = None
        for _ in range(1 + _MAX_PREDECESSORS):
            page = await self._kv.page(
                name + b"/", revision=revision, limit=MAX_CONTENDER_KEYS, keys_only=True, full=True
            )
            self._key_budget -= page.count
            queue = sort_contenders(name, page.items)
            keys = [item.key for item in queue]
            if page.token or holder.key not in keys:
                return None
            position = keys.index(holder.key)
            if position == 0:
                return (departure or queue[0]).timestamp_ms
            # The nearest predecessor leaves last, unless it gives up waiting.
            departure = await self._find_departure(queue[position - 1])
            if departure is None:
                return None
            revision = departure.mod_revision
        return None

    async def _find_departure(self, contender: Item) -> Item | None:
        """Return the version that deleted a former contender's key, or detached its lease."""
        response = await self._kv.execute(ops.History(contender.key, _MAX_VERSIONS))
        versions = HistoryResult.from_wire(response.result).versions
        self._value_budget_bytes -= sum(len(item.value or b"") for item in versions)
        # The newest version may be another one, because a client can queue again with the same key.
        for newer, item in pairwise(versions):
            is_same_key = (
                item.value is not None and item.create_revision == contender.create_revision
            )
            if is_same_key and item.lease == contender.lease:
                return newer
        return None

    async def _read_contender(self, item: Item, cached: list[ContenderRow]) -> ContenderRow:
        key = to_json_value(item.key)
        for contender in cached:
            if contender["key"] == key and contender["revision"] == item.mod_revision:
                return contender
        # If the key was deleted after it was listed, the next refresh removes the contender.
        latest = await self._kv.get(item.key) or item
        value = latest.value or b""
        self._value_budget_bytes -= len(value)
        return {
            "key": key,
            "author": item.author,
            "token": item.create_revision,  # The fencing token is the key's create revision.
            "revision": item.mod_revision,
            "value": _preview_value(value),
            "value_bytes": len(value),
        }


def _identify(contender: ContenderRow) -> tuple[object, ...]:
    return contender["key"], contender["token"]


def _preview_value(value: bytes) -> str | None:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return text if len(text) <= MAX_VALUE_CHARACTERS else f"{text[:MAX_VALUE_CHARACTERS]}…"


def _build_lease_row(lease: LeaseStatus) -> LeaseRow:
    return {
        "lease": format_lease_id(lease.id),
        "ttl_ms": lease.ttl_ms,
        "remaining_ms": lease.remaining_ms,
        "owner": lease.owner,
        "count": lease.key_count,
        "keys": to_json_value(lease.keys[:1]),
    }

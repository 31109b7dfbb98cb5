"""Poll the leases and locks while a browser is connected.

The cluster has no list of locks. As in etcd, each contender for a lock creates a key NAME/LEASE_ID,
so locks are discovered from the keys attached to leases.

The work per poll is bounded, regardless of the number of leases: a poll reads the first page of
leases, one of the later pages, and the contenders of a few locks. A value is read only if its
contender is displayed, and is not read again until it changes.
"""

import asyncio

from dkv._protocol import ops
from dkv._protocol.results import LeasesResult, LeaseStatus
from dkv.client import AsyncClient, Denied, Item, RequestError
from dkv.client._locks.contenders import parse_lock_name, sort_contenders
from dkv_services.dashboard.model import ClusterModel
from dkv_services.dashboard.payloads import ContenderRow, LeaseRow, LeaseTables, LockRow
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
                lock = await self._read_lock(name, previous["queue"] if previous else [])
            except Denied:  # The certificate may read its own key, but not the other contenders'.
                continue
            if lock:
                self._locks[name] = lock
            if self._key_budget <= 0 or self._value_budget_bytes <= 0:
                return

    async def _read_lock(self, name: bytes, cached: list[ContenderRow]) -> LockRow | None:
        """Read a lock's holder and first waiters. Return None if the lock is free."""
        # `full` adds the author.
        page = await self._kv.page(name + b"/", limit=MAX_CONTENDER_KEYS, keys_only=True, full=True)
        self._key_budget -= page.count
        contenders = sort_contenders(name, page.items)
        if not contenders:
            return None
        # If there are more pages, the holder may be on any of them, so the order is unknown.
        queue = [] if page.token else contenders[: 1 + MAX_WAITERS_SHOWN]
        return {
            "name": to_json_value(name),
            "queue": [await self._read_contender(item, cached) for item in queue],
            "count": len(contenders),
        }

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

"""Read the leases, and who holds which lock, while a page is open.

Owns: how much is read per second, which does not grow with the number of leases. The cluster has no
list of locks: they are recognised by their keys, NAME/LEASE. Each round looks at the first page of
leases and one further page, and reads the queues of some locks. No values are read.
"""

import asyncio
from typing import Any

from dkv.client import AsyncClient, Denied, Item, Page, RequestError
from dkv.client.lock_contenders import parse_lock_name, sort_contenders
from dkv.dashboard.model import ClusterModel
from dkv.formatting.json_values import JsonObject, to_json_value
from dkv.formatting.text import format_lease_id

LEASES_SHOWN = 100
LOCKS_SHOWN = 50
WAITERS_SHOWN = 5
QUEUE_KEYS_MAX = 1_000  # read per lock; a round reads no further lock after so many keys
_LOCKS_PER_ROUND = 20
_ROUND_S = 1.0


class LeasePoller:
    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv
        self._has_pages = False  # the leases do not fit into one page
        self._token = b""  # of the next further page
        # By name, the one that is read next first. None: it was not read yet.
        self._locks: dict[bytes, JsonObject | None] = {}

    async def run(self, model: ClusterModel) -> None:
        while True:
            model.leases = await self.read() if model.pages else self._forget("")
            await asyncio.sleep(_ROUND_S)

    async def read(self) -> JsonObject:
        """Do one round, and return what pages are told."""
        try:
            rows = await self._read_leases()
            is_full = len(self._locks) >= LOCKS_SHOWN
            await self._read_locks()
        except RequestError as error:
            return self._forget(str(error))
        first = sorted(rows, key=lambda row: (not row[5], row[5]))[:LEASES_SHOWN]
        return {
            "rows": [_lease(*row) for row in first],
            "locks": [lock for _name, lock in sorted(self._locks.items()) if lock],
            "more_leases": len(rows) > len(first) or self._has_pages,
            "more_locks": is_full or self._has_pages,
        }

    def _forget(self, why: str) -> JsonObject:
        """Forget the holders, so that no page shows an earlier one as the present one. Forget the
        token too, because it may be of an earlier cluster."""
        self._locks = dict.fromkeys(self._locks)
        self._token = b""
        return {"why": why} if why else {}

    async def _read_leases(self) -> Any:
        """Note the names of locks. Returns the first page."""
        rows, token, *_more = await self._kv.execute("leases")
        further = ()
        self._has_pages = bool(token)
        if token:
            further, self._token, *_more = await self._kv.execute(
                "leases", token=self._token or token
            )
        for row in (*rows, *further):
            for key in row[5]:
                if len(self._locks) < LOCKS_SHOWN and (name := parse_lock_name(key, row[0])):
                    self._locks.setdefault(name, None)
        return rows

    async def _read_locks(self) -> None:
        room = QUEUE_KEYS_MAX
        for name in [*self._locks][:_LOCKS_PER_ROUND]:
            del self._locks[name]
            try:
                page = await self._kv.page(
                    name + b"/", limit=QUEUE_KEYS_MAX, keys_only=True, full=True
                )
            except Denied:  # the certificate may read its own key, but not the whole queue
                continue
            if lock := _lock(name, page):
                self._locks[name] = lock
            room -= page.count
            if room <= 0:
                return


def _lock(name: bytes, page: Page) -> JsonObject | None:
    """None if the lock is free. Its `queue` is empty if the holder may be beyond this page."""
    queue = sort_contenders(name, page.items)
    first = [] if page.token else queue[: 1 + WAITERS_SHOWN]
    lock = {"name": to_json_value(name), "queue": [*map(_contender, first)], "count": len(queue)}
    return lock if queue else None


def _contender(item: Item) -> JsonObject:
    return {"key": to_json_value(item.key), "author": item.author, "token": item.created}


def _lease(
    lease: int, ttl_ms: int, left_ms: int, owner: str, count: int, keys: Any, *_more: Any
) -> JsonObject:
    facts = {"ttl_ms": ttl_ms, "left_ms": left_ms, "owner": owner, "count": count}
    return {"lease": format_lease_id(lease), **facts, "keys": to_json_value(keys[:1])}

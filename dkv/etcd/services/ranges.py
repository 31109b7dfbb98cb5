"""Read a range as etcd does: all of it in one reply, filtered, sorted and limited.

A node answers in pages, which all show the store as of the first one's revision. The port collects
them. With a limit it keeps only the pairs that can still be part of the reply.
"""

import asyncio
from operator import itemgetter
from typing import Any

from dkv.etcd.call import Call, Message
from dkv.etcd.errors import RESOURCE_EXHAUSTED, EtcdError
from dkv.limits import ETCD_MAX_RANGES_BYTES, MAX_LIST_LIMIT, MIB
from dkv.protocol.ranges import end_of_prefix

Item = tuple[Any, ...]  # as in a page of `list`
Page = tuple[Any, ...]  # the result of `list` with `total`
Bounds = tuple[bytes, bytes]  # dkv's start and end

SORT_ORDERS = NONE, ASCEND, DESCEND = range(3)
SORT_TARGETS = KEY, VERSION, CREATE, MOD, VALUE = range(5)
_PLACES = {KEY: 0, VALUE: 1, MOD: 2, CREATE: 3, VERSION: 4}  # in an item
_FILTERS = "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"
_PAIR_BYTES = 512  # about the memory of a pair beside its key and value
_TOO_LARGE = (
    f"etcdserver: the reply exceeds dkv's limit of {ETCD_MAX_RANGES_BYTES // MIB} MiB: "
    "read the range in parts, with a limit"
)


def _bytes_of(items: list[Item]) -> int:
    return sum([len(item[0]) + len(item[1] or b"") + _PAIR_BYTES for item in items])


def key_bytes_max(call: Call) -> int:
    return int(call.node.facts["limits"]["key_bytes_max"])


def bounds_of(request: Message, longest: int) -> Bounds | None:
    """Return the bounds of `key` and `range_end`, or None if no key can be between them.

    No key has more than `longest` bytes, and a node refuses longer bounds. Such a bound becomes the
    next key that can exist: a client that continues after the longest key sends one."""
    start = request["key"]
    end = request.get("range_end", b"")
    end = b"" if end == b"\0" else end or start + b"\0"
    if len(start) > longest:
        start = end_of_prefix(start[:longest])
    if len(end) > longest:
        end = end_of_prefix(end[:longest])
    return (start, end) if start and (start < end or not end) else None


def pair_of(item: Item) -> Message:
    """Return etcd's KeyValue for an item of a page."""
    return {
        "key": item[0],
        "value": item[1] or b"",
        "mod_revision": item[2],
        "create_revision": item[3],
        "version": item[4],
        "lease": item[7] if len(item) > 7 else 0,
    }


class RangeRead:
    """A checked RangeRequest. `arguments` are those of the `list` that reads its first page."""

    def __init__(self, request: Message, longest: int) -> None:
        get = request.get
        self._limit = max(get("limit", 0), 0)
        self._keys_only = get("keys_only", False)
        self._filters = [get(name, 0) for name in _FILTERS]
        self._target = get("sort_target", KEY)
        self._descends = get("sort_order") == DESCEND
        self._sorts = self._descends or self._target != KEY
        bounds = bounds_of(request, longest)
        # The node must judge the rights and the revision of an empty range too. It counts one key.
        self._is_empty = bounds is None
        start, end = bounds or bounds_of({"key": request["key"][:longest]}, longest) or (b"", b"")
        self._reads_all = self._sorts or any(self._filters) or not self._limit
        self.arguments: dict[str, Any] = {
            "start": start,
            "end": end,
            "limit": self._page_limit(0),
            "revision": max(get("revision", 0), 0),
            "keys_only": self._keys_only and self._target != VALUE,
            "count_only": self._is_empty or get("count_only", False),
            "total": True,
        }

    def _page_limit(self, collected: int) -> int:
        return MAX_LIST_LIMIT if self._reads_all else min(self._limit - collected, MAX_LIST_LIMIT)

    async def finish(self, call: Call, page: Page) -> Message:
        """Read the pages after the first one, and return the RangeResponse without its header."""
        items, _count, token, total = page[:4]
        kept: list[Item] = []
        limit = self._limit
        more = False
        while True:
            items = self._filter(items) if any(self._filters) else items
            call.collect(_bytes_of(items))
            if call.account.response_bytes > ETCD_MAX_RANGES_BYTES:
                raise EtcdError(RESOURCE_EXHAUSTED, _TOO_LARGE)
            kept += items
            if limit and len(kept) > limit:
                self._sort(kept)
                call.collect(-_bytes_of(kept[limit:]))
                del kept[limit:]
                more = True
            if not self._reads_all and len(kept) == limit:
                more = total > limit  # a token may lead only to keys that did not exist then
                break
            if not token or (more and not self._sorts):
                break
            # This node has answered the first page, so it has that revision without the leader.
            following = {"token": token, "total": False, "limit": self._page_limit(len(kept))}
            answer = await call.ask("list", serializable=True, **self.arguments | following)
            items, _count, token = answer.result[:3]
        self._sort(kept)
        if self._keys_only and self._target == VALUE:
            kept = [(item[0], None, *item[2:]) for item in kept]
        pairs: list[Message] = []
        while kept:  # a page at a time, so that other users run, and nothing is held twice
            if pairs:
                await asyncio.sleep(0)
            pairs += map(pair_of, kept[:MAX_LIST_LIMIT])
            del kept[:MAX_LIST_LIMIT]
        return {"kvs": pairs, "more": more, "count": 0 if self._is_empty else total}

    def _filter(self, items: list[Item]) -> list[Item]:
        min_mod, max_mod, min_create, max_create = self._filters
        return [
            item
            for item in items
            if min_mod <= item[2] <= (max_mod or item[2])
            and min_create <= item[3] <= (max_create or item[3])
        ]

    def _sort(self, items: list[Item]) -> None:
        if self._sorts:
            items.sort(key=itemgetter(_PLACES[self._target]), reverse=self._descends)


async def pairs_before(call: Call, request: Message, revision: int) -> list[Message]:
    """Return the pairs that a write of this revision found in its `key` and `range_end`."""
    keys = {"key": request["key"], "range_end": request.get("range_end", b"")}
    read = RangeRead(keys | {"revision": revision - 1}, key_bytes_max(call))
    answer = await call.ask("list", serializable=True, **read.arguments)
    pairs: list[Message] = (await read.finish(call, answer.result))["kvs"]
    return pairs

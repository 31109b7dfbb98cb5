"""Reads a key range as etcd does: filtered, sorted, limited, and in one response or a stream.

The node returns pages, which all show the store at the revision of the first page. This module
collects these pages. With a limit, it keeps only the items that can still be part of the response.
If those are a few of many, it reads the later pages without values, and then only their values.

`EtcdCall.read` charges each page to the call's memory, and waits if memory is short.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from itertools import filterfalse
from operator import attrgetter
from typing import NamedTuple, Protocol, cast

from msgspec.structs import replace

from dkv._limits import MAX_LIST_LIMIT, MIB
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange, end_of_prefix
from dkv._protocol.results import ListResult
from dkv.client import Item
from dkv_services.etcd.call import ITEM_OVERHEAD_BYTES, EtcdCall
from dkv_services.etcd.errors import UNIMPLEMENTED, EtcdError
from dkv_services.etcd.key_values import fill_key_value
from dkv_services.etcd.proto import etcd_pb2 as pb

_SORT_KEYS = {
    pb.RangeRequest.KEY: attrgetter("key"),
    pb.RangeRequest.VERSION: attrgetter("version"),
    pb.RangeRequest.CREATE: attrgetter("create_revision"),
    pb.RangeRequest.MOD: attrgetter("mod_revision"),
    pb.RangeRequest.VALUE: attrgetter("value"),
}
_COPY_BYTES_PER_STEP = MIB
# A request for one value costs about as much as reading this many values in pages.
_VALUES_PER_REQUEST = 200


class _KeyValues(Protocol):
    """A repeated field of `KeyValue`. protobuf has no public type for it."""

    def add(self) -> pb.KeyValue: ...


class _Page(NamedTuple):
    """A part of a range. Its consumer empties `items`, which frees them."""

    items: list[Item]
    is_last: bool


def clamp_range(key: bytes, range_end: bytes, max_key_bytes: int) -> KeyRange | None:
    """Convert an etcd range to bounds that the node accepts, or None if no key can be in it.

    The node rejects bounds longer than `max_key_bytes`. But an etcd client requests the next page
    by appending a zero byte to the last key, which may already have the maximum length. Such a
    bound is rounded up to the next possible key.
    """
    start, end = KeyRange.from_etcd(key, range_end)
    if len(start) > max_key_bytes:
        start = end_of_prefix(start[:max_key_bytes])
    if len(end) > max_key_bytes:
        end = end_of_prefix(end[:max_key_bytes])
    keys = KeyRange(start, end)
    return None if not start or keys.is_empty() else keys


class RangeReader:
    """Executes a validated `RangeRequest`.

    Attributes:
        first_op: Reads the first page. The caller sends it, alone or inside a transaction.
    """

    def __init__(self, request: pb.RangeRequest, max_key_bytes: int) -> None:
        self._request = request
        self._limit = max(request.limit, 0)
        self._is_filtered = bool(
            request.min_mod_revision
            or request.max_mod_revision
            or request.min_create_revision
            or request.max_create_revision
        )
        self._is_descending = request.sort_order == pb.RangeRequest.DESCEND
        self._needs_sort = self._is_descending or request.sort_target != pb.RangeRequest.KEY
        self._node_applies_limit = self._limit > 0 and not (self._needs_sort or self._is_filtered)
        keys = clamp_range(request.key, request.range_end, max_key_bytes)
        self._is_empty = keys is None
        if keys is None:
            # The node must still check permissions and the revision, so let it count one key.
            keys = clamp_range(request.key[:max_key_bytes], b"", max_key_bytes)
            assert keys is not None
        self.first_op = ops.List(
            start=keys.start,
            end=keys.end,
            limit=self._page_limit(0),
            revision=max(request.revision, 0),
            keys_only=request.keys_only and request.sort_target != pb.RangeRequest.VALUE,
            count_only=self._is_empty or request.count_only,
            total=True,  # Also count the keys beyond this page.
        )

    async def read(self, call: EtcdCall) -> pb.RangeResponse:
        """Read the whole range into one response."""
        first_page, header = await self._read_first_page(call)
        response = pb.RangeResponse(header=header)
        revision = self.first_op.revision or header.revision
        await self.fill_response(call, first_page, response, revision)
        return response

    async def stream(self, call: EtcdCall) -> AsyncGenerator[pb.RangeStreamResponse]:
        """Yield a response for each page. Only the last has `header`, `more` and `count`.

        The next page is read only after a response has been sent, so the call holds one page at a
        time. The node checks the user's permissions for every page.

        Raises:
            EtcdError: The request has a sort order or a filter, which etcd rejects too.
            Compacted: The revision of the first page was compacted before the last page was read.
        """
        if self._needs_sort:
            raise EtcdError(UNIMPLEMENTED, "RangeStream does not support custom sort orders")
        if self._is_filtered:
            raise EtcdError(UNIMPLEMENTED, "RangeStream does not support revision filters")
        page, header = await self._read_first_page(call)
        summary = pb.RangeResponse(header=header)
        self._fill_counts(page, summary)
        async with aclosing(self._pages(call, page)) as pages:
            async for items, is_last in pages:
                yield await _build_stream_response(items, summary if is_last else None)

    async def fill_response(
        self, call: EtcdCall, first_page: ListResult, response: pb.RangeResponse, revision: int = 0
    ) -> None:
        """Read the remaining pages, and set all fields of `response` except its header.

        `revision` is that of the first page. One in the middle of a transaction has none.
        """
        self._fill_counts(first_page, response)
        if not (self._needs_sort or self._is_filtered):
            async with aclosing(self._pages(call, first_page)) as pages:
                async for page in pages:
                    await move_items(page.items, response.kvs)
            return
        defers_values = bool(revision) and self._needs_few_values(first_page.total)
        items, response.more = await self.read_items(call, first_page, keys_only=defers_values)
        if defers_values:
            items = [await self._add_value(call, item, revision) for item in items]
        if self._request.keys_only and not self.first_op.keys_only:
            items = [replace(item, value=None) for item in items]  # Only read for sorting.
        await move_items(items, response.kvs)

    async def read_items(
        self, call: EtcdCall, first_page: ListResult, *, keys_only: bool = False
    ) -> tuple[list[Item], bool]:
        """Read the remaining pages. Return the items, and whether the limit has cut off others."""
        items: list[Item] = []
        has_more = False
        async with aclosing(self._pages(call, first_page, keys_only)) as pages:
            async for page in pages:
                if self._is_filtered:
                    items += filter(self._matches, page.items)
                    _release(call, filterfalse(self._matches, page.items))
                else:
                    items += page.items
                page.items.clear()
                if 0 < self._limit < len(items):
                    self._sort(items)
                    _release(call, items[self._limit :])
                    del items[self._limit :]
                    has_more = True
                    if not self._needs_sort:
                        break
        self._sort(items)
        return items, has_more

    def _needs_few_values(self, key_count: int) -> bool:
        if self._request.keys_only or self._request.sort_target == pb.RangeRequest.VALUE:
            return False
        return 0 < self._limit * _VALUES_PER_REQUEST < key_count

    async def _add_value(self, call: EtcdCall, item: Item, revision: int) -> Item:
        if item.value is not None:
            return item
        op = replace(self.first_op, start=item.key, limit=1, revision=revision)
        reply = await call.read(replace(op, total=False, serializable=True))
        _release(call, [item])
        return ListResult.from_wire(reply.result).items[0]

    def _fill_counts(self, first_page: ListResult, response: pb.RangeResponse) -> None:
        response.count = 0 if self._is_empty else first_page.total
        response.more = 0 < self._limit < response.count and not self._request.count_only

    async def _pages(
        self, call: EtcdCall, result: ListResult, keys_only: bool = False
    ) -> AsyncGenerator[_Page]:
        """Yield the first page, which is `result`, and then read and yield the others."""
        # This node served the first page, so it has the revision without asking the leader.
        op = replace(self.first_op, total=False, serializable=True)
        op = replace(op, keys_only=keys_only or op.keys_only)
        # The node may return a token even if none of the remaining keys existed at this revision.
        wanted = min(self._limit, result.total) if self._node_applies_limit else result.total
        count = 0
        while True:
            token = result.token
            count += len(result.items)
            page = _Page(cast(list[Item], result.items), is_last=not token or count == wanted)
            yield page
            if page.is_last:
                return
            next_op = replace(op, token=token, limit=self._page_limit(count))
            result = ListResult.from_wire((await call.read(next_op)).result)

    async def _read_first_page(self, call: EtcdCall) -> tuple[ListResult, pb.ResponseHeader]:
        reply = await call.read(replace(self.first_op, serializable=self._request.serializable))
        page = ListResult.from_wire(reply.result)
        # Clients start watches from the header's revision, so unless the request is for a specific
        # revision, the header must have exactly the revision that was read.
        revision = page.current_revision if self._request.revision > 0 else reply.store_revision
        return page, call.header(revision)

    def _page_limit(self, item_count: int) -> int:
        if self._node_applies_limit:
            return min(self._limit - item_count, MAX_LIST_LIMIT)
        return MAX_LIST_LIMIT

    def _matches(self, item: Item) -> bool:
        request = self._request
        max_mod = request.max_mod_revision or item.mod_revision
        max_create = request.max_create_revision or item.create_revision
        return (
            request.min_mod_revision <= item.mod_revision <= max_mod
            and request.min_create_revision <= item.create_revision <= max_create
        )

    def _sort(self, items: list[Item]) -> None:
        if self._needs_sort:
            items.sort(key=_SORT_KEYS[self._request.sort_target], reverse=self._is_descending)


async def _build_stream_response(
    items: list[Item], summary: pb.RangeResponse | None
) -> pb.RangeStreamResponse:
    response = pb.RangeStreamResponse(range_response=summary)
    await move_items(items, response.range_response.kvs)
    return response


async def read_previous_items(
    call: EtcdCall, revision: int, key: bytes, range_end: bytes = b""
) -> list[Item]:
    """Return the items that were in a range just before the write at `revision`."""
    request = pb.RangeRequest(key=key, range_end=range_end, revision=revision - 1)
    reader = RangeReader(request, call.node.max_key_bytes)
    reply = await call.read(replace(reader.first_op, serializable=True))
    items, _has_more = await reader.read_items(call, ListResult.from_wire(reply.result))
    return items


async def move_items(items: list[Item], destination: _KeyValues) -> None:
    """Append items to a repeated field, periodically yielding to other tasks.

    protobuf copies the values, so `items` is emptied along the way to avoid holding them twice.
    """
    items.reverse()
    step_bytes = 0
    while items:
        if step_bytes >= _COPY_BYTES_PER_STEP:
            step_bytes = 0
            await asyncio.sleep(0)
        item = items.pop()
        step_bytes += _item_bytes(item)
        fill_key_value(destination.add(), item)


def _release(call: EtcdCall, items: Iterable[Item]) -> None:
    call.charge_response(-sum(map(_item_bytes, items)))


def _item_bytes(item: Item) -> int:
    return len(item.key) + len(item.value or b"") + ITEM_OVERHEAD_BYTES

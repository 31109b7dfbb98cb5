"""Runs Watch streams against a `MemoryCluster`, without a network server.

An etcd port's `Budgets` limit its memory, and its `NodeView` holds the state that all
calls share. Its `WatchFeed` long-polls the node for changes on behalf of all watches.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import wraps
from typing import Any

from dkv._ids import Address
from dkv._protocol import ops
from dkv._protocol.txn import TxnBody
from dkv.client._results import Response
from dkv.testing import MemoryCluster
from dkv_services.etcd.budgets import Budgets
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.handlers.watch import watch
from dkv_services.etcd.handlers.watch_feed import WatchFeed
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.settings import PortSettings
from tests.support.etcd.handlers import as_port_client
from tests.support.etcd.messages import MessageDict, to_dict

WAIT_TIMEOUT_S = 20  # Only a failing test waits this long.


class CountingCall(EtcdCall):
    """An etcd call that counts its requests to the node."""

    request_count = 0

    async def execute(self, op: ops.Operation | TxnBody) -> Response:
        self.request_count += 1
        return await super().execute(op)


class WatchStream:
    """The client side of a watch stream. The service only sends while the test reads."""

    def __init__(self, call: CountingCall) -> None:
        self.call = call
        self._requests: asyncio.Queue[MessageDict | None] = asyncio.Queue()
        self._responses = watch(call, self._iterate_requests())
        self._pending_read: asyncio.Future[pb.WatchResponse] | None = None

    async def _iterate_requests(self) -> AsyncIterator[pb.WatchRequest]:
        while (request := await self._requests.get()) is not None:
            yield pb.WatchRequest(**request)

    def send(self, **request: MessageDict) -> None:
        """Send a request. Without arguments, half-close the stream."""
        self._requests.put_nowait(request or None)

    def unread_requests(self) -> int:
        return self._requests.qsize()

    async def read_nowait(self) -> MessageDict | None:
        """Like `read`, but return None if no response is ready. The read then stays pending."""
        return await self._read_within(0)

    async def _read_within(self, seconds: float) -> MessageDict | None:
        if self._pending_read is None:
            self._pending_read = asyncio.ensure_future(anext(self._responses))
        done, _pending = await asyncio.wait([self._pending_read], timeout=seconds)
        if not done:
            return None
        self._pending_read = None
        response = done.pop().result()
        fields = to_dict(response)
        del fields["header"]
        return {**fields, "revision": response.header.revision, "watch_id": response.watch_id}

    async def read(self) -> MessageDict:
        """Return the next response as a dict, with a "revision" instead of its header."""
        message = await self._read_within(WAIT_TIMEOUT_S)
        assert message is not None, "no message has come"
        return message

    async def create(self, key: bytes, **fields: Any) -> MessageDict:
        self.send(create_request={"key": key, **fields})
        return await self.read()

    async def read_until_progress(self) -> list[MessageDict]:
        """Request a progress notification, and return all responses up to and including it."""
        self.send(progress_request={})
        messages = [await self.read()]
        while messages[-1]["watch_id"] != -1:
            messages.append(await self.read())
        return messages

    async def close(self) -> None:
        if self._pending_read is not None:
            self._pending_read.cancel()
            await asyncio.gather(self._pending_read, return_exceptions=True)
        await self._responses.aclose()


class WatchFixture:
    """An etcd port on a store at revision 1. `kv` is an admin client that bypasses the port."""

    def __init__(self, cluster: MemoryCluster, stack: AsyncExitStack) -> None:
        self.cluster = cluster
        self._stack = stack
        self.kv = cluster.async_client(timeout=WAIT_TIMEOUT_S)
        port_client = as_port_client(cluster.async_client(timeout=WAIT_TIMEOUT_S))
        stack.push_async_callback(self.kv.close)
        stack.push_async_callback(port_client.close)
        self.node = NodeView(port_client, PortSettings("memory", cluster.endpoint, Address("", 0)))
        self.feed = self.node.singleton(WatchFeed)
        self.budgets = self.node.singleton(Budgets)

    def set_limits(self, **limits: Any) -> None:
        self.feed.limits = self.feed.limits._replace(**limits)

    def stream(self, user: str = "", **grants: Any) -> WatchStream:
        # `grants` are the key prefixes that `user` may `read` or `write`.
        kv = self.node.kv
        if user:
            kv = as_port_client(self.cluster.async_client(name=user, **grants))
            self._stack.push_async_callback(kv.close)
        stream = WatchStream(CountingCall(self.node, kv, user, timeout=WAIT_TIMEOUT_S))
        self._stack.push_async_callback(stream.close)
        return stream

    async def settle(self) -> None:
        """Let the port's pending reads finish, by making several round trips on its connection."""
        for _ in range(10):
            await self.node.kv.get("unused")

    async def count_polls(self) -> int:
        """Return the number of long polls that are waiting at the node."""
        return int((await self.kv.status()).state_machine.watches)


def with_watch_port(test: Callable[[WatchFixture], Awaitable[None]]) -> Callable[[], None]:
    """Run an async test with a `WatchFixture`, and check that closed streams leak nothing."""

    async def run() -> None:
        with MemoryCluster() as cluster:
            async with AsyncExitStack() as stack:
                port = WatchFixture(cluster, stack)
                await port.node.initialize()
                await test(port)
            # The feed's position is 0 when it serves no watch.
            assert (port.budgets.memory.used_bytes, port.feed.position.revision) == (0, 0)

    @wraps(test, assigned=("__module__", "__name__", "__qualname__", "__doc__"))
    def wrapped() -> None:
        asyncio.run(run())

    del wrapped.__wrapped__  # Otherwise pytest would look for a fixture named `port`.
    return wrapped


def event_revisions(messages: list[MessageDict]) -> list[tuple[bytes, int]]:
    """Return the key and mod revision of every event in the responses."""
    events = [event for message in messages for event in message.get("events", ())]
    return [(event["kv"]["key"], event["kv"]["mod_revision"]) for event in events]

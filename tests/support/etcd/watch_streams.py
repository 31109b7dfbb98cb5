"""Streams of the Watch service on a `MemoryCluster`, without a server between."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import wraps
from typing import Any, cast

from dkv.client import Response
from dkv.etcd.budgets import Budgets
from dkv.etcd.call import Call, Message
from dkv.etcd.node_view import NodeView
from dkv.etcd.services.watch import watch
from dkv.etcd.services.watch_feed import Feed
from dkv.etcd.settings import PortSettings
from dkv.ids import Address
from dkv.testing import MemoryCluster

WAIT_TIMEOUT_S = 20  # only a test that fails waits so long


class CountingCall(Call):
    asked = 0

    async def ask(self, op: str, **arguments: Any) -> Response:
        self.asked += 1
        return await super().ask(op, **arguments)


class Stream:
    """The client's end. The service sends only while the test reads."""

    def __init__(self, call: CountingCall) -> None:
        self.call = call
        self._requests: asyncio.Queue[Message | None] = asyncio.Queue()
        self._messages = cast(AsyncGenerator[Message], watch(call, self._sent()))
        self._reading: asyncio.Future[Message] | None = None

    async def _sent(self) -> AsyncIterator[Message]:
        while (request := await self._requests.get()) is not None:
            yield request

    def send(self, **request: Message) -> None:
        """Send a request; without one, close the client's half."""
        self._requests.put_nowait(request or None)

    def unread_requests(self) -> int:
        return self._requests.qsize()

    async def read_within(self, seconds: float) -> Message | None:
        reading = self._reading = self._reading or asyncio.ensure_future(anext(self._messages))
        if not (await asyncio.wait([reading], timeout=seconds))[0]:
            return None
        self._reading = None
        message = reading.result()
        return {**message, "header": message["header"]["revision"]}

    async def read(self) -> Message:
        """Return the next message, with the revision in place of its header."""
        message = await self.read_within(WAIT_TIMEOUT_S)
        assert message is not None, "no message has come"
        return message

    async def create(self, key: bytes, **fields: Any) -> Message:
        self.send(create_request={"key": key, **fields})
        return await self.read()

    async def until_progress(self) -> list[Message]:
        """Ask for progress, and return all messages up to the answer."""
        self.send(progress_request={})
        messages = [await self.read()]
        while messages[-1]["watch_id"] != -1:
            messages.append(await self.read())
        return messages

    async def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        await self._messages.aclose()


class Port:
    """`kv` is an admin beside the port. The store begins at revision 1."""

    def __init__(self, cluster: MemoryCluster, stack: AsyncExitStack) -> None:
        self.cluster = cluster
        self._stack = stack
        self.kv = cluster.async_client()
        own = cluster.async_client()
        stack.push_async_callback(self.kv.close)
        stack.push_async_callback(own.close)
        self.node = NodeView(own, PortSettings("memory", cluster.endpoint, Address("", 0)))
        self.feed = self.node.part(Feed)
        self.budgets = self.node.part(Budgets)

    def limit(self, **limits: Any) -> None:
        self.feed.limits = self.feed.limits._replace(**limits)

    def stream(self, user: str = "", **grants: Any) -> Stream:
        kv = self.node.kv
        if user:
            kv = self.cluster.async_client(name=user, **grants)
            self._stack.push_async_callback(kv.close)
        stream = Stream(CountingCall(self.node, kv, user))
        self._stack.push_async_callback(stream.close)
        return stream

    async def polls(self) -> int:
        """Return how many polls wait at the node."""
        return int((await self.kv.status())["machine"]["watches"])


def with_port(test: Callable[[Port], Awaitable[None]]) -> Callable[[], None]:
    """Make a test of a coroutine. It also checks that ended streams leave nothing in the feed."""

    async def run() -> None:
        with MemoryCluster() as cluster:
            async with AsyncExitStack() as stack:
                port = Port(cluster, stack)
                await port.node.begin()
                await test(port)
            assert (port.budgets.held_bytes, port.feed.position.revision) == (0, 0)

    @wraps(test, assigned=("__module__", "__name__", "__qualname__", "__doc__"))
    def wrapped() -> None:
        asyncio.run(run())

    del wrapped.__wrapped__  # or pytest would look for a fixture `port`
    return wrapped


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.001)


def told(messages: list[Message]) -> list[tuple[bytes, int]]:
    """Return key and revision of all events."""
    events = [event for message in messages for event in message.get("events", ())]
    return [(event["kv"]["key"], event["kv"]["mod_revision"]) for event in events]

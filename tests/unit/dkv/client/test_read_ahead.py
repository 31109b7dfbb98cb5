"""A list requests one page ahead, which its consumer notices only by the speed."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from dkv._host.clock import monotonic_us
from dkv._limits import SECOND
from dkv._packing import unpack
from dkv.client import Compacted, Rejected, Unavailable
from dkv.client._engine.connections import NodeSockets
from dkv.testing import MemoryCluster

KEYS = [b"%d" % number for number in range(6)]
TIMEOUT_S = 60


class Network:
    """Counts the requests for pages, and can lose them or move the clients' clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.requests = 0
        self.loses_requests = False
        self.skipped_s = 0
        send = NodeSockets.send

        def count_and_send(sockets: NodeSockets, endpoint: int, frame: bytes) -> bool:
            is_list = any(op[0] == "list" for op in unpack(frame)[6])
            self.requests += is_list
            return (is_list and self.loses_requests) or send(sockets, endpoint, frame)

        monkeypatch.setattr(NodeSockets, "send", count_and_send)
        monkeypatch.setattr(
            "dkv.client._engine.core.monotonic_us", lambda: monotonic_us() + self.skipped_s * SECOND
        )


class Consumer:
    """Reads pages of one key with either client. An event loop runs only during its calls."""

    def __init__(self, cluster: MemoryCluster, loop: asyncio.AbstractEventLoop | None) -> None:
        self.loop = loop
        self.kv = (cluster.async_client if loop else cluster.client)(timeout=TIMEOUT_S)
        self.start()

    def start(self, timeout: float | None = None) -> None:
        self.items = self.kv.list(limit=1, timeout=timeout)

    def run(self, result: Any) -> Any:
        return self.loop.run_until_complete(result) if self.loop else result

    def take(self, count: int) -> list[bytes]:
        return [self.run((anext if self.loop else next)(self.items)).key for _ in range(count)]

    def pending_pages(self) -> int:
        self.run(self.kv.get("other"))
        groups = self.kv._engine.retries._groups
        return sum(call.name == "list" for group in groups for call in group.pending_calls())


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    return Network(monkeypatch)


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for key in KEYS:
            kv.put(key, "old")
        yield cluster


@pytest.fixture(params=["Client", "AsyncClient"])
def consumer(request: pytest.FixtureRequest, cluster: MemoryCluster) -> Iterator[Consumer]:
    with closing(asyncio.new_event_loop()) as loop:
        consumer = Consumer(cluster, loop if request.param == "AsyncClient" else None)
        yield consumer
        consumer.run(consumer.kv.close())
        loop.run_until_complete(loop.shutdown_asyncgens())


def lose_the_fourth_page(consumer: Consumer, network: Network) -> None:
    """Take three keys, and leave the request for the next one pending."""
    consumer.take(2)
    network.loses_requests = True
    consumer.take(1)
    network.loses_requests = False


def test_one_page_is_requested_ahead_from_the_second_on(
    consumer: Consumer, network: Network
) -> None:
    steps = [(*consumer.take(1), network.requests) for _ in KEYS]
    assert steps == list(zip(KEYS, (1, 3, 4, 5, 6, 6), strict=True))


def test_no_page_is_requested_beyond_the_wanted_keys(
    cluster: MemoryCluster, network: Network
) -> None:
    pages = cluster.client()._list_pages(None, None, {"limit": 2}, max_keys=5)
    assert [len(page.items) for page in pages] == [2, 2, 1]
    assert network.requests == 3


def test_error_appears_when_its_page_is_needed(consumer: Consumer) -> None:
    consumer.take(2)
    consumer.run(consumer.kv.put(KEYS[2], "new"))
    consumer.run(consumer.kv.compact(keep=0))
    assert consumer.take(1) == [KEYS[2]]
    assert consumer.pending_pages() == 0
    with pytest.raises(Compacted):
        consumer.take(1)


@pytest.mark.parametrize("fate", ["answered", "lost", "timed out"])
def test_timeout_begins_when_the_page_is_needed(
    consumer: Consumer, network: Network, fate: str
) -> None:
    if fate == "answered":
        consumer.take(3)
    else:
        lose_the_fourth_page(consumer, network)
    network.skipped_s = 2 * TIMEOUT_S
    if fate == "timed out":
        consumer.kv._engine.run_timers()
        assert consumer.pending_pages() == 0
    if consumer.loop:  # The loop's own clock has not moved.
        consumer.loop.call_later(0.01, consumer.kv._driver._on_timer)
    assert consumer.take(3) == KEYS[3:]


def test_page_that_never_arrives_times_out(consumer: Consumer, network: Network) -> None:
    consumer.start(timeout=TIMEOUT_S // 2)
    lose_the_fourth_page(consumer, network)
    network.loses_requests = True
    engine = consumer.kv._engine
    time_until = engine.time_until

    def skip_to(wake_us: int) -> int:
        network.skipped_s += time_until(wake_us) // SECOND + 1
        return 0

    engine.time_until = skip_to
    with pytest.raises(Unavailable, match=f"timed out after {TIMEOUT_S // 2}s"):
        consumer.take(1)
    del engine.time_until
    assert network.skipped_s < TIMEOUT_S


def test_abandoned_iterator_cancels_its_request(consumer: Consumer, network: Network) -> None:
    lose_the_fourth_page(consumer, network)
    assert consumer.pending_pages() == 1
    del consumer.items
    assert consumer.pending_pages() == 0


@pytest.mark.parametrize("consumer", ["AsyncClient"], indirect=True)
def test_cancelled_consumer_cancels_its_request(consumer: Consumer, network: Network) -> None:
    lose_the_fourth_page(consumer, network)
    with pytest.raises(TimeoutError):
        consumer.run(asyncio.wait_for(anext(consumer.items), 0.001))
    assert consumer.pending_pages() == 0


def test_closing_the_client_ends_the_iteration(consumer: Consumer, network: Network) -> None:
    lose_the_fourth_page(consumer, network)
    consumer.run(consumer.kv.close())
    with pytest.raises(Rejected, match="the client is closed"):
        consumer.take(1)


def test_iteration_continues_in_another_event_loop(
    cluster: MemoryCluster, network: Network
) -> None:
    with closing(asyncio.new_event_loop()) as first:
        consumer = Consumer(cluster, first)
        lose_the_fourth_page(consumer, network)
    with closing(asyncio.new_event_loop()) as consumer.loop:
        assert consumer.take(3) == KEYS[3:]
        assert consumer.run(anext(consumer.items, None)) is None
        consumer.run(consumer.kv.close())


@pytest.mark.ci
@pytest.mark.posix("needs fork")
def test_parent_and_child_both_continue_after_a_fork(consumer: Consumer) -> None:
    consumer.take(3)
    if not (child := os.fork()):
        code = 1
        try:
            if consumer.loop:
                consumer.loop = asyncio.new_event_loop()
            code = int(consumer.take(3) != KEYS[3:])
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    assert consumer.take(3) == KEYS[3:]

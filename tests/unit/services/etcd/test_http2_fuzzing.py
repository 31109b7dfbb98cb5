"""Fuzzes the HTTP/2 server and its native library with random frames, without sockets."""

import asyncio
from collections import Counter
from contextlib import closing, suppress
from random import Random
from unittest.mock import Mock

import pytest

from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.transport.connection import EtcdConnections
from dkv_services.etcd.transport.http2 import Http2Server, Stream
from dkv_services.etcd.transport.response_body import ResponseBody
from tests.support.etcd import raw

_OK = ((b":status", b"200"),)
_SIZES = (1, 5, 100, 16_384, 65_535, 300_000)
_HEADER_BLOCKS = [
    raw.header_block("KV.Range", **extra)
    for extra in ({}, {}, {":method": "HEAD"}, {"content-length": "5"}, {"priority": "u=0, i"})
]
_TRAILER_BLOCK = b"\x40\1a\1b\xbe"  # Adds a header to HPACK's table, and repeats it.
_STEPS = 40


class FuzzedConnection:
    """A server whose client and handlers both act at random."""

    def __init__(self, seed: int, outcomes: Counter[str]) -> None:
        self._random = Random(seed)
        self._outcomes = outcomes
        self._last_stream = -1
        self._tasks: list[asyncio.Task] = []
        self._budgets = Budgets()
        self._connection = EtcdConnections(10, self._budgets, lambda *_: self._server).open()
        self._connection.connection_made(Mock(write=len, is_closing=lambda: False))
        self._server = Http2Server(self._connection, self._serve)

    async def run(self) -> None:
        """Send frames in random pieces, disconnect, and check that nothing is left."""
        random = self._random
        unsent = raw.PREFACE + self._request()
        for _ in range(_STEPS):
            frames = self._frames()
            unsent += raw.mutate(frames, random) if random.random() < 0.03 else frames
            size = min(len(unsent), random.choice((1, 9, 50, 4_096)))
            self._connection.get_buffer(size)[:size] = unsent[:size]
            self._connection.buffer_updated(size)
            unsent = unsent[size:]
            await asyncio.sleep(0)
            assert self._server.session.queued_body_size() == 0
            if self._connection.is_closing():
                break
            if random.random() < 0.05:
                for account in list(self._budgets.unauthenticated.memory.client_waits):
                    account.evict("")
        self._outcomes["closed" if self._connection.is_closing() else "open"] += 1
        self._connection.abort()
        await asyncio.sleep(0)
        await asyncio.gather(*self._tasks)
        assert not self._server.send_queue

    def _request(self) -> bytes:
        self._last_stream += 2
        flags = raw.END_HEADERS | (raw.END_STREAM if self._random.random() < 0.1 else 0)
        return raw.frame(raw.HEADERS, flags, self._last_stream, self._random.choice(_HEADER_BLOCKS))

    def _frames(self) -> bytes:
        random = self._random
        if random.random() < 0.3:
            return self._request()
        stream = random.randrange(1, self._last_stream + 1, 2)
        number = random.choice(_SIZES).to_bytes(4)
        junk = random.randbytes(random.choice((0, 4, 5, 6, 8, 20)))
        weights = {
            raw.frame(raw.DATA, random.randrange(2), stream, junk): 10,
            raw.frame(raw.WINDOW, 0, random.choice((0, stream)), number): 20,
            raw.reset(stream): 4,
            raw.frame(raw.SETTINGS, payload=random.choice((1, 3, 4, 4)).to_bytes(2) + number): 6,
            raw.frame(raw.PING, payload=bytes(8)): 2,
            raw.frame(raw.PRIORITY_UPDATE, payload=(stream + 2).to_bytes(4) + b"u=1"): 2,
            raw.frame(raw.HEADERS, raw.END_STREAM, stream)
            + raw.frame(raw.CONTINUATION, raw.END_HEADERS, stream, _TRAILER_BLOCK): 2,
            raw.frame(raw.GOAWAY, payload=bytes(8)): 1,
            raw.frame(random.randrange(20), random.randrange(64), stream, junk): 1,
        }
        return random.choices(list(weights), list(weights.values()))[0]

    async def _serve(self, stream: Stream) -> None:
        random = self._random
        self._tasks.append(asyncio.current_task())
        if random.random() < 0.1:
            stream.send_continue()
        with suppress(EtcdError):
            await stream.wait_for(random.choice((0, 0, 5)))
        budget = stream.connection.account.budget
        with closing(ResourceAccount(budget, lambda _reason: stream.cancel())) as account:
            for _ in range(random.randrange(3)):
                body = ResponseBody(account)
                body.append(bytes(random.choice(_SIZES)))
                await stream.send(_OK, body)
        if random.random() < 0.9:
            trailers = random.choice(((), ((b"grpc-status", b"0"),)))
            await stream.finish(trailers if stream.has_sent_headers else _OK)
            self._outcomes["response"] += 1


@pytest.mark.parametrize("count", [15, pytest.param(3_000, marks=pytest.mark.nightly)])
def test_random_frames_raise_no_exception_and_leave_no_task(count: int) -> None:
    outcomes = Counter[str]()

    async def scenario() -> None:
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        for seed in range(count):
            await FuzzedConnection(seed, outcomes).run()
            assert not errors, f"seed {seed}"

    asyncio.run(scenario())
    # The input must be neither so broken that it reaches no handler, nor always valid.
    assert outcomes["response"] > count
    assert min(outcomes["open"], outcomes["closed"]) >= count // 10

"""`AsyncClient` on an event loop without `add_reader`, such as the default loop of Windows."""

import asyncio
import sys
import traceback

from dkv.client import AsyncClient
from dkv.client._concurrency import loop_readers
from dkv.testing import MemoryCluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    add_reader = asyncio.AbstractEventLoop.add_reader
    remove_reader = asyncio.AbstractEventLoop.remove_reader


def poll_threads() -> set[int]:
    return {
        thread
        for thread, innermost in sys._current_frames().items()
        for frame, _line in traceback.walk_stack(innermost)
        if frame.f_code is loop_readers._PollThread._run.__code__
    }


async def put_and_watch(kv: AsyncClient, value: str) -> None:
    async with kv.watch("a") as events:
        await kv.put("a", value)
        assert (await anext(events)).text == value


def test_client_moves_between_loops_and_leaves_no_thread() -> None:
    other_threads = poll_threads()
    with MemoryCluster() as cluster:
        kv = cluster.async_client(timeout=WAIT_TIMEOUT_S)
        with asyncio.Runner(loop_factory=LoopWithoutReaders) as runner:
            runner.run(put_and_watch(kv, "1"))
        with asyncio.Runner(loop_factory=LoopWithoutReaders) as runner:
            try:
                runner.run(put_and_watch(kv, "2"))
                # The client also reads right after it sends. On a busy machine it can get all its
                # responses that way, before the new thread has run for the first time.
                wait_until(lambda: poll_threads() - other_threads, "a thread polls the sockets")
            finally:
                runner.run(kv.close())
    wait_until(lambda: poll_threads() <= other_threads, "the threads exit")

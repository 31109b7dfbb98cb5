"""Watches of the library: cursors, whole revisions, compaction, shared polls."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest

from dkv.client import Client, Compacted, Do, Rejected
from dkv.protocol.cursor import Cursor, read_cursor
from dkv.testing import MemoryCluster
from tests.system.client_api.conftest import WAIT_TIMEOUT_S, Connect


def test_another_client_continues_at_the_cursor_also_inside_a_revision(connect: Connect) -> None:
    kv = connect()
    other = connect()
    cursor = kv.watch(prefix="").cursor
    kv.txn(then=[Do.put(key, "") for key in "abc"])
    kv.put("d", "")
    for key in (b"a", b"b", b"c", b"d"):
        watch = other.watch(prefix="", cursor=cursor)
        assert next(watch).key == key
        cursor = watch.cursor


def test_progress_is_never_before_an_event_that_was_told(kv: Client) -> None:
    """The watch continues inside a revision that this node has not applied yet (seed 20,833)."""
    kv.put("a", "")
    cluster, row = read_cursor(kv.watch(prefix="").cursor)
    with kv.watch(prefix="", cursor=Cursor(cluster, row + 1).pack(), progress=True) as watch:
        kv.txn(then=[Do.put("told", ""), Do.put("next", "")])
        assert next(watch)[:2] == ("put", b"next")


def test_a_revision_that_needs_several_answers_has_one_last_event(kv: Client) -> None:
    for key in "abcd":
        kv.put(key, key * 300_000)
    watch = kv.watch(prefix="", previous=True)
    kv.delete_prefix("")
    told = [(event.previous.value[:1], event.last) for event in islice(watch, 4)]
    assert told == [(b"a", False), (b"b", False), (b"c", False), (b"d", True)]


def test_after_a_compaction_a_watch_fails_or_begins_again(memory: MemoryCluster) -> None:
    kv = memory.client()
    kv.put("q", "1")
    kv.put("p/a", "1")
    plain = kv.watch(prefix="p/")
    initial = kv.watch(prefix="p/", initial=True)
    quiet = kv.watch("q")
    assert (initial.cursor, next(initial).key, initial.cursor) == (b"", b"p/a", plain.cursor)
    kv.delete("p/a")
    kv.put("p/b", "2")
    memory.compact()
    with pytest.raises(Compacted):
        next(plain)
    assert [(e.kind, e.key, e.last) for e in islice(initial, 2)] == [
        ("reset", b"", False),
        ("put", b"p/b", True),
    ]
    quiet = kv.watch("q", cursor=quiet.cursor)  # its key is unchanged, so it has missed nothing
    kv.put("q", "3")
    kv.put("p/c", "4")
    assert (next(initial).key, next(quiet).key) == (b"p/c", b"q")


def test_the_cursor_of_another_cluster_is_compacted(memory: MemoryCluster) -> None:
    with MemoryCluster() as other, pytest.raises(Compacted):
        other.client().watch("k", cursor=memory.client().watch("k").cursor)


def test_closing_ends_a_thread_that_waits(kv: Client) -> None:
    first = kv.watch("k")
    second = kv.watch("k")
    with ThreadPoolExecutor(2) as pool:
        ended = pool.submit(list, first)
        failed = pool.submit(list, second)
        assert kv.watch("k").next(0.05) is None
        first.close()
        assert ended.result(WAIT_TIMEOUT_S) == []
        kv.close()
        with pytest.raises(Rejected, match="closed"):
            failed.result(WAIT_TIMEOUT_S)


def test_watches_of_the_same_keys_share_a_poll(memory: MemoryCluster) -> None:
    async def main() -> None:
        async with memory.async_client() as kv:
            watches = []
            for _ in range(20):
                watches.append(await kv.watch("k"))
                await kv.put("other", "so that their cursors differ")
            for _ in range(3):
                assert not any(await asyncio.gather(*[watch.next(0.01) for watch in watches]))
            assert (await kv.status())["machine"]["watches"] == 1
            await kv.put("k", "v")
            assert [(await anext(watch)).value for watch in watches] == [b"v"] * 20

    asyncio.run(main())


def test_a_cursor_from_among_the_initial_keys_leads_to_a_reset(memory: MemoryCluster) -> None:
    """Without the reset, the application would keep keys that were deleted meanwhile."""
    kv = memory.client()
    kv.put("a", "1")
    kv.put("b", "2")
    watch = kv.watch(prefix="", initial=True)
    assert next(watch).key == b"a"
    kv.delete("a")
    for _ in range(2):  # the second cursor is from before a reset that was not returned yet
        watch = kv.watch(prefix="", initial=True, cursor=watch.cursor)
    assert next(watch).kind == "reset"
    assert next(watch).key == b"b"


def test_the_last_watch_that_is_closed_withdraws_the_poll(memory: MemoryCluster) -> None:
    async def main() -> None:
        async with memory.async_client() as kv:
            watches = [await kv.watch("k"), await kv.watch("k")]
            assert not any(await asyncio.gather(*[watch.next(0.05) for watch in watches]))
            for watch, left in zip(watches, (1, 0), strict=True):
                await watch.close()
                await kv.put("other", "")  # by its end, a withdrawal has arrived
                assert (await kv.status())["machine"]["watches"] == left

    asyncio.run(main())


def test_a_batch_has_whole_revisions(kv: Client) -> None:
    for key in "abcd":
        kv.put(key, key * 300_000)
    with kv.watch(prefix="", previous=True) as feed:
        kv.delete_prefix("")
        assert [event.key for event in feed.batch()] == [b"a", b"b", b"c", b"d"]
        assert feed.batch(0.01) == []


def test_closing_does_not_cut_a_batch(kv: Client) -> None:
    feed = kv.watch(prefix="")
    kv.txn(then=[Do.put(key, "") for key in "abcd"])
    assert next(feed).key == b"a"

    def close_after_one(_frame: object, event: str, function: object) -> None:
        if event == "c_return" and getattr(function, "__name__", "") == "popleft":
            feed.close()  # as another thread may

    sys.setprofile(close_after_one)
    try:
        events = feed.batch()
    finally:
        sys.setprofile(None)
    assert [event.key for event in events] == [b"b", b"c", b"d"]


def test_a_watch_does_not_wait_for_the_poll_of_a_loop_that_stands(memory: MemoryCluster) -> None:
    kv = memory.async_client()
    first = asyncio.new_event_loop()
    watch = kv.watch("k")
    first.run_until_complete(watch.__aenter__())
    assert first.run_until_complete(watch.next(0.05)) is None
    memory.client().put("k", "v")

    async def go_on() -> None:
        async with kv:
            assert await watch.next(WAIT_TIMEOUT_S)

    asyncio.run(go_on())
    for task in asyncio.all_tasks(first):
        task.cancel()
    first.run_until_complete(asyncio.sleep(0))
    first.close()


def test_the_longest_key_can_be_watched(kv: Client) -> None:
    key = b"k" * 4_096
    kv.put(key, "1")
    with kv.watch(key, initial=True) as watch:
        kv.put(key, "2")
        assert [event.value for event in islice(watch, 2)] == [b"1", b"2"]

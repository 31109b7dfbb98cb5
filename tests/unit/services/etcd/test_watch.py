"""etcd's Watch service: responses, progress, compaction, permissions and limits.

Queued events are limited per stream (`stream_bytes`), and are charged three times their size.
`recent_bytes` limits the feed's cache of recent events.
"""

import asyncio
from itertools import count
from unittest.mock import Mock, patch

import pytest

from dkv._limits import MIB
from dkv._protocol import ops
from dkv._protocol.results import WatchResult
from dkv.client import Do, RawPrefix
from dkv.testing import MemoryCluster
from dkv_actors.core.kv.revision_gaps import Gap, RevisionGaps
from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import UNAVAILABLE, EtcdError
from dkv_services.etcd.handlers.watch import _Stream
from dkv_services.etcd.handlers.watch_feed import WatchFeed
from dkv_services.etcd.limits import ETCD_MAX_LAG_S
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.handlers import as_port_client
from tests.support.etcd.watch_streams import (
    WAIT_TIMEOUT_S,
    WatchFixture,
    event_revisions,
    with_watch_port,
)
from tests.support.waiting import async_wait_until

DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
ALL_KEYS = {"range_end": b"\0"}


@with_watch_port
async def test_each_revision_is_one_response_with_etcd_fields(port: WatchFixture) -> None:
    stream = port.stream()
    assert await stream.create(b"k", prev_kv=True) == {
        "revision": 1,
        "watch_id": 0,
        "created": True,
    }
    stream.send()  # Events continue after a half-close.
    lease = await port.kv.lease(60)
    await port.kv.put("k", "1", lease=lease)
    await port.kv.put("k2", "not watched")
    await lease.revoke()
    pair = {"key": b"k", "value": b"1", "create_revision": 2, "mod_revision": 2, "version": 1}
    pair["lease"] = lease.id
    assert await stream.read() == {"revision": 2, "watch_id": 0, "events": [{"kv": pair}]}
    deletion = {"type": 1, "kv": {"key": b"k", "mod_revision": 4}, "prev_kv": pair}
    assert await stream.read() == {"revision": 4, "watch_id": 0, "events": [deletion]}


@pytest.mark.ci
@with_watch_port
async def test_historical_watch_continues_with_live_events(port: WatchFixture) -> None:
    await asyncio.gather(*[port.kv.put(f"k{n}", "v") for n in range(2_500)])
    stream = port.stream()
    await stream.create(b"", start_revision=3, **ALL_KEYS)
    messages = [await stream.read()]
    await port.kv.put("later", "v")
    messages += await stream.read_until_progress()
    assert [revision for _key, revision in event_revisions(messages)] == [*range(3, 2_503)]
    assert messages[-1] == {"revision": 2_502, "watch_id": -1}


@pytest.mark.ci
@with_watch_port
async def test_revision_is_delivered_atomically_despite_pagination(port: WatchFixture) -> None:
    keys = [b"k%04d" % n for n in range(1_500)]
    await asyncio.gather(*[port.kv.put(key, bytes(500)) for key in keys])
    live = port.stream()
    late = port.stream()
    await live.create(b"k", range_end=b"l")
    await port.kv.txn(then=[Do.delete_prefix("k")])
    await late.create(b"k", range_end=b"l", start_revision=1_502, prev_kv=True)
    for stream in (live, late):
        assert event_revisions([await stream.read()]) == [(key, 1_502) for key in keys]


@with_watch_port
async def test_only_a_watch_that_allows_it_gets_fragments(port: WatchFixture) -> None:
    port.set_limits(fragment_bytes=25_000)
    stream = port.stream()
    await stream.create(b"", **ALL_KEYS)
    await stream.create(b"", fragment=True, **ALL_KEYS)
    await port.kv.txn(then=[Do.put(key, bytes(10_000)) for key in "abcde"])
    *messages, _progress = await stream.read_until_progress()
    parts = [
        (message["watch_id"], len(message["events"]), message.get("fragment"))
        for message in messages
    ]
    assert parts == [(0, 5, None), (1, 2, True), (1, 2, True), (1, 1, None)]


@with_watch_port
async def test_filters_and_future_start_revisions(port: WatchFixture) -> None:
    stream = port.stream()
    for fields in ({"filters": [0]}, {"filters": [1]}, {"filters": [0, 1]}, {"start_revision": 4}):
        await stream.create(b"k", **fields)
    await stream.create(b"k", start_revision=2**63 - 1)
    await port.kv.put("k", "1")
    await port.kv.delete("k")
    await port.kv.put("k", "2")
    messages = [await stream.read() for _ in range(4)]
    stream.send(cancel_request={"watch_id": 4})  # It would keep the stream from reporting progress.
    messages += await stream.read_until_progress()
    deliveries = sorted(
        (message["watch_id"], message["revision"], "events" in message) for message in messages
    )
    events = [(0, 3, True), (1, 2, True), (1, 4, True), (3, 4, True)]
    assert deliveries == [(-1, 4, False), *events, (4, 4, False)]


@with_watch_port
async def test_watch_ids_rejections_and_cancellations(port: WatchFixture) -> None:
    stream = port.stream()
    ids = [(await stream.create(b"k", watch_id=watch_id))["watch_id"] for watch_id in (1, 0, 0, 77)]
    assert ids == [1, 0, 2, 77]
    invalid_requests: list[tuple[bytes, dict[str, object], str]] = [
        (b"k", {"watch_id": 77}, "mvcc: duplicate watch ID provided on the WatchStream"),
        (b"k", {"range_end": b"k"}, "mvcc: watcher range is empty"),
        (b"k", {"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
        (bytes(5_000), {}, "etcdserver: request is too large"),
    ]
    for key, fields, reason in invalid_requests:
        rejection = {"revision": 1, "watch_id": -1, "created": True, "canceled": True}
        assert await stream.create(key, **fields) == {**rejection, "cancel_reason": reason}
    stream.send(cancel_request={"watch_id": 5})  # An unknown ID gets no response.
    stream.send(cancel_request={})
    assert await stream.read() == {"revision": 1, "watch_id": 0, "canceled": True}
    await port.kv.put("k", "v")
    assert [message["watch_id"] for message in await stream.read_until_progress()] == [1, 2, 77, -1]


@with_watch_port
async def test_watches_share_one_poll_that_stops_with_last_watch(port: WatchFixture) -> None:
    streams = [port.stream() for _ in range(3)]
    for number, stream in enumerate(streams * 5):
        await stream.create(b"k%d" % number)
    assert await port.count_polls() == 1
    for stream in streams:
        await stream.close()
    await port.node.kv.get("k")  # Two round trips, so that the poll's cancellation has arrived.
    await port.node.kv.get("k")
    assert await port.count_polls() == 0


# -- progress ------------------------------------------------------------------------------------
@with_watch_port
async def test_progress_reports_store_revision_even_without_watches(port: WatchFixture) -> None:
    stream = port.stream()
    await port.kv.put("other", "v")
    assert await stream.read_until_progress() == [{"revision": 2, "watch_id": -1}]
    await stream.create(b"k")
    port.cluster.disconnect(port.node.kv)  # Makes the feed lag.
    await port.kv.put("other", "v")
    await port.kv.put("other", "v")
    stream.send(progress_request={})
    await async_wait_until(lambda: not stream.unread_requests(), "all requests are read")
    port.cluster.reconnect(port.node.kv)
    assert await stream.read() == {"revision": 4, "watch_id": -1}


@with_watch_port
async def test_later_progress_requests_do_not_delay_earlier_responses(port: WatchFixture) -> None:
    stream = port.stream()
    delayed_client = port.node.kv
    await stream.create(b"k")
    while not await port.count_polls():
        pass
    port.cluster.disconnect(delayed_client)
    port.node.kv = port.kv
    for _ in range(2):
        await port.kv.put("other", "v")  # The first put completes the feed's poll.
        stream.send(progress_request={})
        stream.send(cancel_request={"watch_id": 9})  # Only read after the progress request.
        await async_wait_until(lambda: not stream.unread_requests(), "all requests are read")
    port.cluster.disconnect(port.kv)  # Delays the feed's next poll too.
    port.cluster.reconnect(delayed_client)
    assert await stream.read() == {"revision": 2, "watch_id": -1}
    port.cluster.reconnect(port.kv)
    assert await stream.read() == {"revision": 3, "watch_id": -1}


@with_watch_port
async def test_progress_notify_reaches_only_started_idle_watches(port: WatchFixture) -> None:
    stream = port.stream()
    port.set_limits(progress_s=0.01)
    await stream.create(b"k")
    await stream.create(b"k", progress_notify=True, start_revision=100)
    await stream.create(b"k", progress_notify=True)
    await port.kv.put("other", "v")
    while (message := await stream.read()) != {"revision": 2, "watch_id": 2}:
        assert message == {"revision": 1, "watch_id": 2}


@with_watch_port
async def test_progress_request_is_dropped_while_a_watch_starts_in_future(
    port: WatchFixture,
) -> None:
    """Go's client would resume that watch after the reported revision."""
    stream = port.stream()
    await stream.create(b"k")
    await stream.create(b"k", start_revision=4)
    for _ in range(2):
        stream.send(progress_request={})
        assert (await stream.create(b"k"))["created"]  # Proves that the request has been read.
        await port.kv.put("other", "v")
    assert await stream.read_until_progress() == [{"revision": 3, "watch_id": -1}]
    assert (await stream.create(b"k"))["created"]


@with_watch_port
async def test_pending_progress_request_waits_for_a_newer_watch_to_start(
    port: WatchFixture,
) -> None:
    stream = port.stream("app")
    await stream.create(b"k")
    while not await port.count_polls():
        pass
    feed_client = port.node.kv
    port.cluster.disconnect(feed_client)
    port.node.kv = port.kv
    await port.kv.put("other", "v")
    stream.send(progress_request={})
    assert (await stream.create(b"k", start_revision=4))["created"]
    port.cluster.reconnect(feed_client)
    await async_wait_until(lambda: port.feed.position.revision == 2, "the feed catches up")
    assert await stream.read_nowait() is None
    await port.kv.put("other", "v")
    assert await stream.read() == {"revision": 3, "watch_id": -1}


# -- compaction ----------------------------------------------------------------------------------
@with_watch_port
async def test_watch_can_start_at_compact_revision_but_not_before(port: WatchFixture) -> None:
    stream = port.stream()
    await stream.create(b"other")  # Makes the feed and the node cache the events.
    for value in "abc":
        await port.kv.put("k", value)
    port.cluster.compact()
    await port.kv.put("k", "d")
    for key, previous in ((b"k", False), (b"k", True), (b"unchanged", False)):
        number = (await stream.create(key, start_revision=3, prev_kv=previous))["watch_id"]
        cancelled = {"revision": 0, "watch_id": number, "canceled": True, "compact_revision": 4}
        assert await stream.read() == cancelled
    await stream.create(b"k", start_revision=4, prev_kv=True)
    events = [
        event
        for message in await stream.read_until_progress()
        for event in message.get("events", ())
    ]
    assert [(event["kv"]["value"], "prev_kv" in event) for event in events] == [
        (b"c", False),
        (b"d", True),
    ]


@with_watch_port
async def test_watch_from_revision_lost_in_restore_is_cancelled_as_compacted(
    port: WatchFixture,
) -> None:
    state = port.cluster._node.state
    # Pretend that a restore skipped revisions 2 to 99. `incarnation` describes the bootstrap or
    # restore with which the cluster began.
    state.incarnation = state.incarnation._replace(gaps=RevisionGaps((Gap(2, 99),)))
    state.revision = 100
    stream = port.stream()
    for previous in (False, True):
        for start in (3, 99, 10**15):
            await stream.create(b"k", start_revision=start, prev_kv=previous)
            assert (await stream.read())["compact_revision"] == 100
    await port.kv.put("k", "v")
    for start in (2, 100, 101):
        await stream.create(b"k", start_revision=start, prev_kv=True)
        assert event_revisions([await stream.read()]) == [(b"k", 101)]


@with_watch_port
async def test_feed_receives_pushes_instead_of_polling(port: WatchFixture) -> None:
    stream = port.stream()
    await stream.create(b"k")
    pending_polls = port.cluster._node._machine._watches._polls
    batch_numbers = []
    for revision in range(2, 6):
        await port.kv.put("k", "v")
        assert event_revisions([await stream.read()]) == [(b"k", revision)]
        batch_numbers.append([*pending_polls])
    assert batch_numbers[-2] == batch_numbers[-1] != []


@patch.object(WatchFeed, "_poll", lambda *_: asyncio.Future())
@with_watch_port
async def test_cancellation_has_current_revision_while_feed_lags(port: WatchFixture) -> None:
    stream = port.stream()
    await stream.create(b"k")
    await port.kv.put("other", "v")
    stream.send(cancel_request={})
    assert await stream.read() == {"revision": 2, "watch_id": 0, "canceled": True}


# The short poll ends at the old cluster.
@patch("dkv_services.etcd.handlers.watch_feed._LONG_POLL_MS", 10)
@with_watch_port
async def test_recreated_cluster_cancels_watches(port: WatchFixture) -> None:
    stream = port.stream()
    await stream.create(b"k", prev_kv=True)
    with MemoryCluster() as other:
        async with other.async_client() as kv:
            for _ in range(4):
                await kv.put("k", "of another history")
            port.node.kv = as_port_client(kv)
            stream.call.kv = kv
            cancelled = {"revision": 0, "watch_id": 0, "canceled": True, "compact_revision": 1}
            assert await stream.read() == cancelled
            assert (await stream.create(b"k"))["revision"] == 5
            await kv.put("k", "new")
            assert event_revisions([await stream.read()]) == [(b"k", 6)]
            await stream.close()


# -- permissions ---------------------------------------------------------------------------------
@with_watch_port
async def test_watch_needs_permission_for_entire_range(port: WatchFixture) -> None:
    stream = port.stream("app", read=["a/"])
    assert (await stream.create(b"a/", range_end=b"a1"))["cancel_reason"] == DENIED
    assert "canceled" not in await stream.create(b"a/", range_end=b"a0")


@patch("dkv_services.etcd.handlers.watch_feed._LONG_POLL_MS", 60_000)  # Longer than a read waits.
@with_watch_port
async def test_revoked_grant_cancels_only_affected_watch(port: WatchFixture) -> None:
    stream = port.stream("app", read=["a/", "b/"])
    await stream.create(b"a/k")
    await stream.create(b"b/k")
    await port.kv.access.remove("app", b"a/")
    message = await stream.read()
    assert message == {"revision": 0, "watch_id": 0, "canceled": True, "cancel_reason": DENIED}
    await port.kv.txn(then=[Do.put("a/k", "secret"), Do.put("b/k", "v")])
    assert event_revisions(await stream.read_until_progress()) == [(b"b/k", 2)]


@pytest.mark.ci
@with_watch_port
async def test_many_watches_are_reauthorized_with_few_requests(port: WatchFixture) -> None:
    stream = port.stream("app", read=["a/", RawPrefix("a0"), "b/"])
    for number in range(100):
        await stream.create(b"a/%d" % number)
    await stream.create(b"a/", range_end=b"a1")  # This range spans two grants.
    await stream.create(b"b/k")
    before = stream.call.request_count
    for prefix, number in ((b"b/", 101), (b"a0", 100)):
        await port.kv.access.remove("app", prefix)
        assert await stream.read() == {
            "revision": 0,
            "watch_id": number,
            "canceled": True,
            "cancel_reason": DENIED,
        }
    await port.kv.put("a/7", "v")
    assert event_revisions(await stream.read_until_progress()) == [(b"a/7", 2)]
    assert stream.call.request_count - before < 20


@with_watch_port
async def test_event_polled_together_with_revocation_is_not_delivered(port: WatchFixture) -> None:
    stream = port.stream("app")
    await stream.create(b"k")
    port.cluster.disconnect(port.node.kv)
    await port.kv.put("other", "v")  # Completes the poll. The next poll sees both changes below.
    port.cluster.revoke("app")
    await port.kv.put("k", "secret")
    port.cluster.reconnect(port.node.kv)
    assert (await stream.read())["cancel_reason"] == DENIED


@with_watch_port
async def test_poll_with_access_version_returns_when_permissions_change(port: WatchFixture) -> None:
    """A poll that passes a version of the access rules gets the current version as field 4."""
    kv = port.node.kv
    version = (await kv.access.rules()).access_version
    assert WatchResult.from_wire((await kv.execute(ops.Watch())).result).access_version == 0
    assert ((await kv.execute(ops.Watch(access=1))).result)[4] == version
    poll = asyncio.create_task(kv.execute(ops.Watch(revision=2, wait_ms=60_000, access=version)))
    while not await port.count_polls():
        pass
    await port.kv.access.grant("app", read=b"a/")
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        late = (await kv.execute(ops.Watch(revision=2, wait_ms=60_000, access=version))).result
        assert (
            (await poll).result[4] == late[4] == (await kv.access.rules()).access_version != version
        )


# -- limits --------------------------------------------------------------------------------------
@pytest.mark.ci
@with_watch_port
async def test_a_slow_reader_has_a_bounded_queue_and_misses_nothing(port: WatchFixture) -> None:
    port.set_limits(stream_bytes=10_000, recent_bytes=10_000)
    slow = port.stream()
    quick = port.stream()
    for stream in (slow, quick):
        await stream.create(b"k")
    for revision in range(2, 102):
        await port.kv.put("k", bytes(1_000))
        assert event_revisions([await quick.read()]) == [(b"k", revision)]
    assert 30_000 < port.budgets.memory.used_bytes < 45_000
    assert event_revisions(await slow.read_until_progress()) == [(b"k", n) for n in range(2, 102)]


@with_watch_port
async def test_a_slow_reader_is_cancelled_when_its_events_are_compacted(port: WatchFixture) -> None:
    port.set_limits(stream_bytes=1, recent_bytes=0)
    stream = port.stream()
    await stream.create(b"k")
    for _ in range(3):
        await port.kv.put("k", "v")
    await async_wait_until(lambda: port.feed.position.revision == 4, "the feed catches up")
    port.cluster.compact()
    await port.kv.put("k", "v")
    port.cluster.compact()
    assert (await stream.read())["compact_revision"] == 5


@with_watch_port
async def test_stalled_streams_queue_little_while_memory_is_short(port: WatchFixture) -> None:
    port.budgets.memory.limit_bytes = 120_000
    stalled = [port.stream() for _ in range(2)]
    quick = port.stream()
    for stream in (*stalled, quick):
        await stream.create(b"k")
    for revision in range(2, 12):
        await port.kv.put("k", bytes(5_000))
        assert event_revisions([await quick.read()]) == [(b"k", revision)]
    assert port.budgets.memory.used_bytes < 45_000


@with_watch_port
async def test_events_do_not_wait_for_memory_that_idle_streams_hold(port: WatchFixture) -> None:
    streams = [port.stream() for _ in range(2)]
    for stream in streams:
        await stream.create(b"k")
    idle = ResourceAccount(port.budgets.for_user("other"))
    idle.charge(port.budgets.memory.limit_bytes - MIB)
    await port.kv.put("k", "v")
    for stream in streams:
        assert event_revisions([await stream.read()]) == [(b"k", 2)]
    assert not idle.is_closed
    idle.close()


@pytest.mark.ci
@with_watch_port
async def test_events_evict_a_client_once_it_is_slow(port: WatchFixture) -> None:
    memory = port.budgets.memory
    memory.clock = Mock(return_value=0)
    stream = port.stream()
    await stream.create(b"k")
    stalled = ResourceAccount(port.budgets.for_user("other"))
    stalled.charge(memory.limit_bytes - MIB)
    memory.begin_sending(stalled)
    stalled.begin_client_wait()
    await port.kv.put("k", "v")
    await async_wait_until(lambda: port.feed.position.revision == 2, "the feed has the event")
    for _ in range(2):
        assert await stream.read_nowait() is None
        await port.settle()
    memory.clock.return_value += ETCD_MAX_LAG_S + 1
    assert event_revisions([await stream.read()]) == [(b"k", 2)]
    assert stalled.is_closed


@patch("dkv_services.etcd.handlers.watch_feed.perf_counter", count(step=0.06).__next__)
@with_watch_port
async def test_expensive_watches_are_unsynced_and_catch_up(port: WatchFixture) -> None:
    """Each delivery takes 60 ms, so two of them use up a user's time."""
    costly = port.stream("costly")
    quick = port.stream("quick")
    for _ in range(5):
        await costly.create(b"k")
    await quick.create(b"k")
    await port.kv.put("k", "v")
    assert event_revisions([await quick.read()]) == [(b"k", 2)]
    [synced] = port.feed._synced.values()
    assert sorted(watch.budget.user for watch in synced) == ["costly", "costly", "quick"]
    assert event_revisions(await costly.read_until_progress()) == 5 * [(b"k", 2)]


@with_watch_port
async def test_unread_responses_apply_backpressure_to_requests(port: WatchFixture) -> None:
    port.set_limits(stream_bytes=1_000)
    stream = port.stream()
    for _ in range(20):
        stream.send(create_request={"key": b"k"})
    await stream.read()
    await async_wait_until(lambda: port.budgets.memory.used_bytes >= 1_000, "events are buffered")
    await port.settle()
    for _ in range(20):
        await port.node.kv.get("k")
    assert stream.unread_requests() > 10
    assert [(await stream.read())["watch_id"] for _ in range(19)] == [*range(1, 20)]


@with_watch_port
async def test_a_revision_that_is_too_large_cancels_only_its_watches(port: WatchFixture) -> None:
    # `revision_bytes` limits the total size of the events of one revision.
    port.set_limits(revision_bytes=300_000)
    await asyncio.gather(*[port.kv.put(f"k{n}", bytes(100_000)) for n in range(10)])
    stream = port.stream()
    await stream.create(b"k", range_end=b"l", prev_kv=True)
    await stream.create(b"k", range_end=b"l")
    await port.kv.txn(then=[Do.delete_prefix("k")])
    cancelled, events, _progress = await stream.read_until_progress()
    assert (cancelled["watch_id"], cancelled["compact_revision"]) == (0, 13)
    assert (events["watch_id"], len(events["events"])) == (1, 10)


def test_revision_size_limit_grows_with_the_memory_limit() -> None:
    node = Mock(settings=Mock(memory_bytes=2**31))
    assert WatchFeed(node).limits.revision_bytes == 2**27


@with_watch_port
async def test_watches_are_limited_per_stream_per_user_and_in_total(port: WatchFixture) -> None:
    port.set_limits(watches_per_stream=2, watches_per_user=3, watches=5)
    streams = [port.stream(user) for user in ("app", "app", "", "")]
    responses = [[await stream.create(b"k") for _ in range(3)] for stream in streams]
    assert [
        sum("canceled" not in message for message in stream_responses)
        for stream_responses in responses
    ] == [2, 1, 2, 0]
    assert "too many watches" in responses[3][0]["cancel_reason"]
    await streams[0].close()
    assert "canceled" in await streams[3].create(bytes(1_024))  # A long key counts as 3 watches.
    assert "canceled" not in await streams[1].create(b"k")


# -- stream failures -----------------------------------------------------------------------------
@pytest.mark.ci
@with_watch_port
async def test_watch_creation_fails_without_leader(port: WatchFixture) -> None:
    port.node.has_leader = False
    port.node.is_cut_off = True
    with pytest.raises(EtcdError, match=r"^etcdserver: no leader; restart the watch$"):
        await port.stream().create(b"k")


@pytest.mark.ci
@with_watch_port
async def test_streams_fail_as_unavailable_when_feed_fails(port: WatchFixture) -> None:
    stream = port.stream("app")
    await stream.create(b"k")
    await port.node.kv.close()
    with pytest.raises(EtcdError) as raised:
        await stream.read()
    assert raised.value.code == UNAVAILABLE


# -- the first revision --------------------------------------------------------------------------
@with_watch_port
async def test_empty_first_revision_can_be_watched_and_compacted(port: WatchFixture) -> None:
    stream = port.stream()
    await stream.create(b"k", start_revision=1, prev_kv=True)
    assert await stream.read_until_progress() == [{"revision": 1, "watch_id": -1}]
    port.cluster.compact()
    await stream.create(b"k", start_revision=1, prev_kv=True)
    await port.kv.put("k", "v")
    assert event_revisions(await stream.read_until_progress()) == [(b"k", 2)] * 2


@with_watch_port
async def test_queued_response_holds_no_protobuf_arena(port: WatchFixture) -> None:
    """Each protobuf object keeps its own memory pool (arena) alive.

    That would take about three times the memory that is charged for a queued response.
    """
    stream = _Stream(EtcdCall(port.node, port.kv))
    stream.enqueue(7, pb.WatchResponse(watch_id=1))
    (entry,) = stream._queue
    assert not any(isinstance(field, pb.WatchResponse) for field in entry)
    assert await stream.pop_response() == pb.WatchResponse(header=port.node.header(7), watch_id=1)
    stream.close()


@with_watch_port
async def test_many_watches_of_one_range_get_a_batch_in_one_response(port: WatchFixture) -> None:
    crowd = port.stream()
    for number in range(20):
        await crowd.create(b"k", prev_kv=bool(number % 2))
    lone = port.stream()
    await lone.create(b"k", range_end=b"l")
    # The client sends both puts in one request, so the feed receives them together.
    await asyncio.gather(port.kv.put(b"k", b"1"), port.kv.put(b"k", b"2"))
    for _ in range(20):
        response = await crowd.read()
        assert event_revisions([response]) == [(b"k", 2), (b"k", 3)]
        assert ("prev_kv" in response["events"][1]) == bool(response["watch_id"] % 2)
    assert event_revisions([await lone.read()]) == [(b"k", 2)]

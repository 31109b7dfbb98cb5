"""The Watch service: its messages, rights and limits."""

import asyncio

import pytest

from dkv.client import Do
from dkv.etcd.errors import UNAVAILABLE, EtcdError
from dkv.kv.revision_gaps import Gap, RevisionGaps
from dkv.testing import MemoryCluster
from tests.support.etcd.watch_streams import WAIT_TIMEOUT_S, Port, told, until, with_port

DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
ALL = {"range_end": b"\0"}


@with_port
async def test_events_have_etcds_fields_and_each_revision_its_message(port: Port) -> None:
    stream = port.stream()
    assert await stream.create(b"k", prev_kv=True) == {"header": 1, "watch_id": 0, "created": True}
    stream.send()  # events go on when the client's half is closed
    lease = await port.kv.lease(60)
    await port.kv.put("k", "1", lease=lease)
    await port.kv.put("k2", "not watched")
    await lease.revoke()
    pair = {"key": b"k", "value": b"1", "create_revision": 2, "mod_revision": 2, "version": 1}
    pair["lease"] = lease.id
    assert await stream.read() == {"header": 2, "watch_id": 0, "events": [{"kv": pair}]}
    deletion = {"type": 1, "kv": {"key": b"k", "mod_revision": 4}, "prev_kv": pair}
    assert await stream.read() == {"header": 4, "watch_id": 0, "events": [deletion]}


@with_port
async def test_a_watch_from_the_past_goes_on_with_the_present(port: Port) -> None:
    await asyncio.gather(*[port.kv.put(f"k{n}", "v") for n in range(2_500)])
    stream = port.stream()
    await stream.create(b"", start_revision=3, **ALL)
    messages = [await stream.read()]
    await port.kv.put("later", "v")
    messages += await stream.until_progress()
    assert [revision for _key, revision in told(messages)] == [*range(3, 2_503)]
    assert messages[-1] == {"header": 2_502, "watch_id": -1}


@with_port
async def test_a_revision_is_whole_although_the_node_sends_it_in_parts(port: Port) -> None:
    keys = [b"k%04d" % n for n in range(1_500)]
    await asyncio.gather(*[port.kv.put(key, bytes(500)) for key in keys])
    live = port.stream()
    late = port.stream()
    await live.create(b"k", range_end=b"l")
    await port.kv.txn(then=[Do.delete_prefix("k")])
    await late.create(b"k", range_end=b"l", start_revision=1_502, prev_kv=True)
    for stream in (live, late):
        assert told([await stream.read()]) == [(key, 1_502) for key in keys]


@with_port
async def test_only_a_watch_that_allows_it_gets_fragments(port: Port) -> None:
    port.limit(fragment_bytes=25_000)
    stream = port.stream()
    await stream.create(b"", **ALL)
    await stream.create(b"", fragment=True, **ALL)
    await port.kv.txn(then=[Do.put(key, bytes(10_000)) for key in "abcde"])
    *messages, _progress = await stream.until_progress()
    parts = [(each["watch_id"], len(each["events"]), each.get("fragment")) for each in messages]
    assert parts == [(0, 5, None), (1, 2, True), (1, 2, True), (1, 1, None)]


@with_port
async def test_filters_and_starts_in_the_future(port: Port) -> None:
    stream = port.stream()
    for fields in ({"filters": [0]}, {"filters": [1]}, {"filters": [0, 1]}, {"start_revision": 4}):
        await stream.create(b"k", **fields)
    await stream.create(b"k", start_revision=2**63 - 1)
    await port.kv.put("k", "1")
    await port.kv.delete("k")
    await port.kv.put("k", "2")
    found = sorted((each["watch_id"], each["header"]) for each in await stream.until_progress())
    assert found == [(-1, 4), (0, 3), (1, 2), (1, 4), (3, 4)]


@with_port
async def test_ids_refusals_and_cancellations(port: Port) -> None:
    stream = port.stream()
    ids = [(await stream.create(b"k", watch_id=own))["watch_id"] for own in (1, 0, 0, 77)]
    assert ids == [1, 0, 2, 77]
    refused: list[tuple[bytes, dict[str, object], str]] = [
        (b"k", {"watch_id": 77}, "mvcc: duplicate watch ID provided on the WatchStream"),
        (b"k", {"range_end": b"k"}, "mvcc: watcher range is empty"),
        (b"k", {"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
        (bytes(5_000), {}, "etcdserver: request is too large"),
    ]
    for key, fields, reason in refused:
        refusal = {"header": 1, "watch_id": -1, "created": True, "canceled": True}
        assert await stream.create(key, **fields) == {**refusal, "cancel_reason": reason}
    stream.send(cancel_request={"watch_id": 5})  # it gets no answer
    stream.send(cancel_request={})
    assert await stream.read() == {"header": 1, "watch_id": 0, "canceled": True}
    await port.kv.put("k", "v")
    assert [each["watch_id"] for each in await stream.until_progress()] == [1, 2, 77, -1]


@with_port
async def test_the_node_has_one_poll_and_only_while_somebody_watches(port: Port) -> None:
    streams = [port.stream() for _ in range(3)]
    for number, stream in enumerate(streams * 5):
        await stream.create(b"k%d" % number)
    assert await port.polls() == 1
    for stream in streams:
        await stream.close()
    await port.node.kv.get("k")  # after the withdrawal
    await port.node.kv.get("k")
    assert await port.polls() == 0


# -- progress ------------------------------------------------------------------------------------
@with_port
async def test_progress_is_the_stores_revision_also_without_watches(port: Port) -> None:
    stream = port.stream()
    await port.kv.put("other", "v")
    assert await stream.until_progress() == [{"header": 2, "watch_id": -1}]
    await stream.create(b"k")
    port.cluster.disconnect(port.node.kv)  # so the feed is late
    await port.kv.put("other", "v")
    await port.kv.put("other", "v")
    stream.send(progress_request={})
    await until(lambda: not stream.unread_requests())
    port.cluster.reconnect(port.node.kv)
    assert await stream.read() == {"header": 4, "watch_id": -1}


@with_port
async def test_later_requests_do_not_put_off_the_progress_of_a_late_feed(port: Port) -> None:
    stream = port.stream()
    late = port.node.kv
    await stream.create(b"k")
    while not await port.polls():
        pass
    port.cluster.disconnect(late)
    port.node.kv = port.kv
    for _ in range(2):
        await port.kv.put("other", "v")  # the first one ends the feed's poll
        stream.send(progress_request={})
        stream.send(cancel_request={"watch_id": 9})  # it is read when the request is done
        await until(lambda: not stream.unread_requests())
    port.cluster.disconnect(port.kv)  # so the feed's next poll is late too
    port.cluster.reconnect(late)
    assert await stream.read() == {"header": 2, "watch_id": -1}
    port.cluster.reconnect(port.kv)
    assert await stream.read() == {"header": 3, "watch_id": -1}


@with_port
async def test_idle_watches_that_have_begun_hear_of_progress_if_they_want(port: Port) -> None:
    stream = port.stream()
    port.limit(progress_s=0.01)
    await stream.create(b"k")
    await stream.create(b"k", progress_notify=True, start_revision=100)
    await stream.create(b"k", progress_notify=True)
    await port.kv.put("other", "v")
    while (message := await stream.read()) != {"header": 2, "watch_id": 2}:
        assert message == {"header": 1, "watch_id": 2}


@with_port
async def test_progress_waits_while_all_watches_begin_later(port: Port) -> None:
    stream = port.stream()
    await stream.create(b"k", start_revision=4)
    stream.send(progress_request={})
    await stream.create(b"k", start_revision=5)  # so the request has been read
    await port.kv.put("other", "v")
    await port.kv.put("other", "v")
    assert await stream.read() == {"header": 3, "watch_id": -1}


# -- compaction ----------------------------------------------------------------------------------
@with_port
async def test_a_watch_begins_at_the_compacted_revision_but_not_before(port: Port) -> None:
    stream = port.stream()
    await stream.create(b"other")  # so the feed and the node remember the events
    for value in "abc":
        await port.kv.put("k", value)
    port.cluster.compact()
    await port.kv.put("k", "d")
    for key, previous in ((b"k", False), (b"k", True), (b"unchanged", False)):
        number = (await stream.create(key, start_revision=3, prev_kv=previous))["watch_id"]
        cancelled = {"header": 0, "watch_id": number, "canceled": True, "compact_revision": 4}
        assert await stream.read() == cancelled
    await stream.create(b"k", start_revision=4, prev_kv=True)
    events = [x for each in await stream.until_progress() for x in each.get("events", ())]
    assert [(x["kv"]["value"], "prev_kv" in x) for x in events] == [(b"c", False), (b"d", True)]


@with_port
async def test_a_watch_from_a_lost_revision_is_cancelled_as_compacted(port: Port) -> None:
    state = port.cluster._node.state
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
        assert told([await stream.read()]) == [(b"k", 101)]


@with_port
async def test_a_cluster_that_is_made_anew_cancels_the_watches(port: Port) -> None:
    stream = port.stream()
    await stream.create(b"k", prev_kv=True)
    with MemoryCluster() as other:
        async with other.async_client() as kv:
            for _ in range(5):
                await kv.put("k", "of another history")
            old = port.node.kv
            port.node.kv = kv
            stream.call.kv = kv
            await old.put("other", "v")  # ends the poll that waits at the old cluster
            cancelled = {"header": 0, "watch_id": 0, "canceled": True, "compact_revision": 1}
            assert await stream.read() == cancelled
            assert (await stream.create(b"k"))["header"] == 5
            await kv.put("k", "new")
            assert told([await stream.read()]) == [(b"k", 6)]
            await stream.close()


# -- rights --------------------------------------------------------------------------------------
@with_port
async def test_the_node_approves_the_whole_range(port: Port) -> None:
    stream = port.stream("app", read=["a/"])
    assert (await stream.create(b"a/", range_end=b"a1"))["cancel_reason"] == DENIED
    assert "canceled" not in await stream.create(b"a/", range_end=b"a0")


@with_port
async def test_a_lost_grant_cancels_an_idle_watch_and_spares_the_others(port: Port) -> None:
    stream = port.stream("app", read=["a/", "b/"])
    await stream.create(b"a/k")
    await stream.create(b"b/k")
    await port.kv.execute("access_remove", name="app", prefix=b"a/")
    message = await stream.read_within(5)  # less than a poll of the feed waits
    assert message == {"header": 0, "watch_id": 0, "canceled": True, "cancel_reason": DENIED}
    await port.kv.txn(then=[Do.put("a/k", "secret"), Do.put("b/k", "v")])
    assert told(await stream.until_progress()) == [(b"b/k", 2)]


@with_port
async def test_many_watches_are_approved_again_with_few_reads(port: Port) -> None:
    stream = port.stream("app", read=["a/", "a0", "b/"])
    for number in range(100):
        await stream.create(b"a/%d" % number)
    await stream.create(b"a/", range_end=b"a1")  # it needs two grants
    await stream.create(b"b/k")
    before = stream.call.asked
    for prefix, number in ((b"b/", 101), (b"a0", 100)):
        await port.kv.execute("access_remove", name="app", prefix=prefix)
        assert await stream.read() == {
            "header": 0,
            "watch_id": number,
            "canceled": True,
            "cancel_reason": DENIED,
        }
    await port.kv.put("a/7", "v")
    assert told(await stream.until_progress()) == [(b"a/7", 2)]
    assert stream.call.asked - before < 20


@with_port
async def test_no_event_leaves_that_comes_together_with_a_revocation(port: Port) -> None:
    stream = port.stream("app")
    await stream.create(b"k")
    port.cluster.disconnect(port.node.kv)
    await port.kv.put("other", "v")  # ends the poll; the next one finds both of the following
    port.cluster.revoke("app")
    await port.kv.put("k", "secret")
    port.cluster.reconnect(port.node.kv)
    assert (await stream.read())["cancel_reason"] == DENIED


@with_port
async def test_a_poll_that_names_a_version_of_the_rights_hears_of_another(port: Port) -> None:
    kv = port.node.kv
    known = (await kv.access()).version
    assert len(await kv.execute("watch")) == 4
    assert (await kv.execute("watch", access=1))[4] == known
    poll = asyncio.create_task(kv.execute("watch", revision=2, wait_ms=60_000, access=known))
    while not await port.polls():
        pass
    await port.kv.execute("access_grant", name="app", prefix=b"a/")
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        late = await kv.execute("watch", revision=2, wait_ms=60_000, access=known)
        assert (await poll)[4] == late[4] == (await kv.access()).version != known


# -- limits --------------------------------------------------------------------------------------
@with_port
async def test_a_slow_reader_has_a_bounded_queue_and_misses_nothing(port: Port) -> None:
    port.limit(stream_bytes=10_000, recent_bytes=10_000)
    slow = port.stream()
    quick = port.stream()
    for stream in (slow, quick):
        await stream.create(b"k")
    for revision in range(2, 102):
        await port.kv.put("k", bytes(1_000))
        assert told([await quick.read()]) == [(b"k", revision)]
    assert 10_000 < port.budgets.held_bytes < 15_000
    assert told(await slow.until_progress()) == [(b"k", n) for n in range(2, 102)]


@with_port
async def test_a_slow_reader_is_cancelled_when_its_events_are_compacted(port: Port) -> None:
    port.limit(stream_bytes=1, recent_bytes=0)
    stream = port.stream()
    await stream.create(b"k")
    for _ in range(3):
        await port.kv.put("k", "v")
    await until(lambda: port.feed.position.revision == 4)
    port.cluster.compact()
    await port.kv.put("k", "v")
    port.cluster.compact()
    assert (await stream.read())["compact_revision"] == 5


@with_port
async def test_the_queues_of_a_user_are_bounded(port: Port) -> None:
    port.limit(shared_bytes=30_000, total_bytes=45_000)
    stalled = [port.stream() for _ in range(2)]
    quick = port.stream()
    for stream in (*stalled, quick):
        await stream.create(b"k")
    for revision in range(2, 12):
        await port.kv.put("k", bytes(5_000))
        assert told([await quick.read()]) == [(b"k", revision)]
    assert port.budgets.held_bytes < 45_000
    port.limit(total_bytes=20_000)
    await port.kv.put("k", "waits")
    assert await quick.read_within(0.05) is None
    for stream in stalled:
        await stream.close()
    assert told([await quick.read()]) == [(b"k", 12)]


@with_port
async def test_streams_that_read_from_history_at_once_stay_within_the_bound(port: Port) -> None:
    port.limit(shared_bytes=100_000, total_bytes=200_000)
    await port.kv.put("k", bytes(100_000))
    streams = [port.stream() for _ in range(40)]
    await asyncio.gather(*[each.create(b"k", start_revision=2) for each in streams])
    await asyncio.gather(*[each.read_within(0.2) for each in streams])
    await until(lambda: port.budgets.held_bytes > 100_000)
    assert port.budgets.held_bytes < 600_000  # 3 reads are under way at most


@with_port
async def test_a_user_that_does_not_read_leaves_room_for_the_others(port: Port) -> None:
    port.limit(shared_bytes=10_000, total_bytes=40_000)
    stalled = [port.stream("stalled") for _ in range(10)]
    quick = port.stream("quick")
    for stream in (*stalled, quick):
        await stream.create(b"k")
    for stream in stalled:
        assert await stream.read_within(0) is None  # it takes one more message
    await port.kv.put("k", bytes(5_000))
    assert told([await quick.read()]) == [(b"k", 2)]


@with_port
async def test_large_reads_from_history_take_no_room_of_other_users(port: Port) -> None:
    port.limit(shared_bytes=10_000, total_bytes=40_000)
    await port.kv.put("large", bytes(100_000))
    greedy = port.stream("greedy")
    quick = port.stream("quick")
    await quick.create(b"k")
    await greedy.create(b"large", start_revision=2)
    await greedy.read()  # it counts until the next read
    await port.kv.put("k", "v")
    assert told([await quick.read()]) == [(b"k", 3)]


@with_port
async def test_a_stream_that_gets_no_room_ends_with_an_error(port: Port) -> None:
    port.limit(shared_bytes=0, total_bytes=0)
    port.budgets.limits = port.budgets.limits._replace(stall_s=0)
    stream = port.stream()
    await stream.create(b"k")
    await port.kv.put("k", "v")
    with pytest.raises(EtcdError, match="too many unread events; watch again"):
        await stream.read()


@pytest.mark.slow
@with_port
async def test_watches_that_cost_the_feed_too_much_catch_up_by_themselves(port: Port) -> None:
    keys = [b"k%04d" % n for n in range(1_000)]
    await asyncio.gather(*[port.kv.put(key, "") for key in keys])
    costly = port.stream("costly")
    quick = port.stream("quick")
    await quick.create(b"k", range_end=b"l")
    await costly.create(b"k", range_end=b"l")
    for number in range(250):
        await costly.create(b"k", range_end=b"l%d" % number, filters=[1])
    await port.kv.txn(then=[Do.delete_prefix("k")])
    assert len(told([await quick.read()])) == len(keys)
    assert len(port.feed._joined) == 1
    assert len(told(await costly.until_progress())) == len(keys)


@with_port
async def test_requests_wait_while_their_answers_are_not_read(port: Port) -> None:
    port.limit(stream_bytes=1_000)
    stream = port.stream()
    for _ in range(20):
        stream.send(create_request={"key": b"k"})
    await stream.read()
    await until(lambda: port.budgets.held_bytes >= 1_000)
    for _ in range(20):
        await port.node.kv.get("k")
    assert stream.unread_requests() > 10
    assert [(await stream.read())["watch_id"] for _ in range(19)] == [*range(1, 20)]


@with_port
async def test_a_revision_that_is_too_large_cancels_only_its_watches(port: Port) -> None:
    port.limit(revision_bytes=300_000)
    await asyncio.gather(*[port.kv.put(f"k{n}", bytes(100_000)) for n in range(10)])
    stream = port.stream()
    await stream.create(b"k", range_end=b"l", prev_kv=True)
    await stream.create(b"k", range_end=b"l")
    await port.kv.txn(then=[Do.delete_prefix("k")])
    cancelled, events, _progress = await stream.until_progress()
    assert (cancelled["watch_id"], cancelled["compact_revision"]) == (0, 13)
    assert (events["watch_id"], len(events["events"])) == (1, 10)


@with_port
async def test_watches_are_limited_by_stream_by_user_and_in_all(port: Port) -> None:
    port.limit(watches_of_a_stream=2, watches_of_a_user=3, watches=5)
    streams = [port.stream(user) for user in ("app", "app", "", "")]
    answers = [[await stream.create(b"k") for _ in range(3)] for stream in streams]
    assert [sum("canceled" not in each for each in three) for three in answers] == [2, 1, 2, 0]
    assert "too many watches" in answers[3][0]["cancel_reason"]
    await streams[0].close()
    assert "canceled" in await streams[3].create(bytes(1_024))  # it counts three times
    assert "canceled" not in await streams[1].create(b"k")


# -- the end of a stream -------------------------------------------------------------------------
@with_port
async def test_no_watch_begins_without_a_leader(port: Port) -> None:
    port.node.has_leader = False
    with pytest.raises(EtcdError, match=r"^etcdserver: no leader; watch again$"):
        await port.stream().create(b"k")


@with_port
async def test_streams_end_as_unavailable_when_the_feed_fails(port: Port) -> None:
    stream = port.stream("app")
    await stream.create(b"k")
    await port.node.kv.close()
    with pytest.raises(EtcdError) as raised:
        await stream.read()
    assert raised.value.code == UNAVAILABLE


# -- the first revision --------------------------------------------------------------------------
@with_port
async def test_the_revision_without_a_change_can_be_watched_and_compacted(port: Port) -> None:
    stream = port.stream()
    await stream.create(b"k", start_revision=1, prev_kv=True)
    assert await stream.until_progress() == [{"header": 1, "watch_id": -1}]
    port.cluster.compact()
    await stream.create(b"k", start_revision=1, prev_kv=True)
    await port.kv.put("k", "v")
    assert told(await stream.until_progress()) == [(b"k", 2)] * 2

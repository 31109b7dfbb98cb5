"""Tests that a node pushes events to the real client, within the credit that the client grants.

The gateway accepts watches only while `LeaderAlive` messages show contact with a leader.
"""

import gc
import weakref
from cProfile import Profile
from unittest.mock import patch

import pytest

from dkv._limits import INT_MAX, KIB, MIB, MS, SECOND
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv.client import AsyncWatch, Denied
from dkv.client._watch_stream import DEFAULT_CREDIT_BYTES
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.messages.messages import CancelReads, FromClient, LeaderAlive, WatchPush
from tests.simulation.scenarios.secured_world import SecuredWorld
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.pipes import Pipe
from tests.support.protocol.requests import event_keys, poll
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


def open_stream(client: ClientProcess) -> AsyncWatch:
    """Return a watch of the key "k" that has had its first event, and now accepts pushes."""
    watch: AsyncWatch = client.run(client.kv.watch("k"))
    client.run(client.kv.put("k", "first"))
    assert client.run(watch.next())
    assert not client.run(watch.next(timeout=0.1))
    return watch


def read_values(client: ClientProcess, watch: AsyncWatch) -> list[bytes | None]:
    return [event.value for event in client.run(watch.batch(), 3 * SECOND)]


def test_events_need_no_further_polls() -> None:
    world = World(1, ["n1"])
    world.serve()
    stats = world.nodes["n1"].actors.gateway.stats
    with ClientProcess(world, "anna") as anna:
        watch = open_stream(anna)
        completed_polls = stats.counts()["watch", "ok"]
        for number in range(5):
            world.put("n1", b"k", b"%d" % number)
            assert read_values(anna, watch) == [b"%d" % number]
        assert stats.counts()["watch", "ok"] == completed_polls
        anna.run(watch.close())
        world.run(10 * MS)
        assert len(world.nodes["n1"].actors.state_machine._watches) == 0


def check_credit_bounds_pushes(seed: int) -> None:
    world = World(seed, ["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna:
        watch = open_stream(anna)
        values = [bytes([number]) * (DEFAULT_CREDIT_BYTES // 4) for number in range(10)]
        for value in values:
            world.put("n1", b"k", value)
        # Three events fit into the credit, and the fourth ends the request.
        buffered = read_values(anna, watch)
        assert len(buffered) == 4, "a watch that is not read buffers more than its credit"
        assert buffered + read_values(anna, watch) == values


def test_credit_bounds_pushes() -> None:
    check_credit_bounds_pushes(2)


def test_watch_resumes_after_lost_push() -> None:
    world = World(3, ["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna:
        watch = open_stream(anna)
        anna.engine.reply_loss = 1.0
        world.put("n1", b"k", b"lost")
        world.run(10 * MS)
        anna.engine.reply_loss = 0.0
        world.put("n1", b"k", b"next")
        assert read_values(anna, watch) == [b"lost", b"next"]


def test_stream_fails_over_although_its_start_is_compacted() -> None:
    world = World(4)
    leader = world.serve()
    with ClientProcess(world, "anna") as anna:
        watch = open_stream(anna)
        for value in (b"a", b"b"):
            world.put(leader, b"k", value)
            assert read_values(anna, watch) == [value]
        assert world.call(leader, "compact").ok
        world.run(SECOND)
        world.crash(leader)
        anna.run(anna.kv.put("k", "c"))
        assert read_values(anna, watch) == [b"c"]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_ended_stream_is_freed_without_the_garbage_collector(is_cancelled: bool) -> None:
    world = World(6, ["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna:
        watch = open_stream(anna)
        # As long as the stream exists, it keeps this poll, the client and its sockets alive.
        shared_poll = weakref.ref(watch._fetch)
        gc.disable()
        try:
            if not is_cancelled:
                world.put("n1", b"k", bytes(DEFAULT_CREDIT_BYTES))
                assert read_values(anna, watch)
            anna.run(watch.close())
            assert shared_poll() is None
        finally:
            gc.enable()


def test_event_is_read_from_the_store_once_for_all_watches() -> None:
    world = World(5, ["n1"])
    world.serve()
    request_ids = [poll(world, "n1", revision=1, start=b"%d" % number) for number in range(5)]
    with Profile() as profile:
        world.put("n1", b"k", b"")
        keys = [event_keys(world.wait_for_outcome(request_id)) for request_id in request_ids]
    calls = {getattr(stat.code, "co_name", ""): stat.callcount for stat in profile.getstats()}
    assert (keys, calls["version"]) == ([[b"k"]] * 5, 1)


def test_full_connection_gets_no_more_pushes() -> None:
    harness = GatewayHarness()
    harness.handle(LeaderAlive(1))
    harness.send(operation("watch", revision=1, credit=KIB))
    push = WatchPush((harness.actor_messages[0].batch,), pack_response(1, (None,)))
    # Fill the connection's send queue with responses that the client does not read.
    Pipe(harness.gateway.unsent, b"c1").send(9 * MIB)
    harness.handle(push, push)
    assert harness.codes() == ["busy"]
    assert CancelReads(poll=push.batches[0]) in harness.actor_messages


@patch("dkv_actors.gateway.watches.MAX_WATCHES", 4)
def test_etcd_port_has_a_bounded_reserve_on_a_full_node() -> None:
    harness = GatewayHarness(secure=True)
    harness.handle(LeaderAlive(1))
    for name, accepted in (("web", 4), ("etcd port", 1)):
        harness.authenticate(name, "admin", user=name)
        for _ in range(accepted + 1):
            harness.send(operation("watch", revision=1), user=name)
        assert harness.codes() == ["busy"]


def test_expired_certificate_gets_no_more_pushes() -> None:
    harness = GatewayHarness(secure=True)
    harness.handle(LeaderAlive(1))
    for op in (("authenticate", b"web:reader:key"), operation("watch", revision=1, credit=KIB)):
        harness.handle(FromClient(b"c1", "key", pack_message(1, (op,))))
    push = WatchPush((harness.actor_messages[-1].batch,), pack_response(1, (None,)))
    harness.handle(push)
    harness.wall_ms = INT_MAX
    harness.handle(push, push)
    assert harness.codes() == ["ok", "ok", "certificate_required"]


def test_revocation_ends_only_the_revoked_clients_stream() -> None:
    world = SecuredWorld()
    with (
        ClientProcess(world, "anna", certificate=b"anna:admin:1") as anna,
        ClientProcess(world, "eve", certificate=b"eve:writer:1") as eve,
    ):
        revoked_watch = open_stream(eve)
        watch = open_stream(anna)
        assert read_values(eve, revoked_watch) == [b"first"]
        world.revoke("eve")
        anna.run(anna.kv.put("k", "secret"))
        assert read_values(anna, watch) == [b"secret"]
        with pytest.raises(Denied):
            read_values(eve, revoked_watch)

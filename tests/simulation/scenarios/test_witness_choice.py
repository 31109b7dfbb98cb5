"""Tests that witnesses save a round trip, and that reads are hardly slower where they cannot."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION
from tests.simulation.scenarios.helpers import set_max_feature_level
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.witnessed_reads import (
    FIVE,
    READS,
    THREE,
    by_get,
    count_questions,
    count_witnessed,
    followers,
    insist_on_witnesses,
    warm_up,
)
from tests.support.simulator.world import World

ROUND_TRIP_US = 2 * MS
ONE_TRIP_US = range(ROUND_TRIP_US, 3 * MS)  # The actors' turns take a little time too.
TWO_TRIPS_US = range(2 * ROUND_TRIP_US, 5 * MS)


def start_cluster(names: tuple[str, ...] = THREE, level: int | None = None) -> World:
    world = World(1, names=names)
    for name in names:
        set_max_feature_level(world, name, level)
    world.delay_us = (ROUND_TRIP_US // 2,) * 2
    assert world.put(world.serve(), b"k", b"v").ok
    world.run(world.timing.heartbeat_us)
    return world


@contextmanager
def connect(world: World, name: str = "anna") -> Iterator[ClientProcess]:
    with ClientProcess(world, name) as client:
        client.engine.request_us = client.engine.reply_us = ROUND_TRIP_US // 2
        yield client


def time_reads(world: World, client: ClientProcess, count: int, read: Any = by_get) -> list[int]:
    durations_us = []
    for _ in range(count):
        start_us = world.now_us
        assert client.run(read(client.kv)) == b"v"
        durations_us.append(world.now_us - start_us)
    return durations_us


@pytest.mark.parametrize(("read", "names"), [(by_get, FIVE), *((read, THREE) for read in READS)])
def test_read_takes_one_round_trip(read: Any, names: tuple[str, ...]) -> None:
    world = start_cluster(names)
    with connect(world) as anna:
        warm_up(world, anna)
        questions = count_questions(world)
        assert all(us in ONE_TRIP_US for us in time_reads(world, anna, 20, read))
        assert count_questions(world) - questions == 20 * (len(names) // 2)


def test_distant_followers_are_rarely_asked_and_never_awaited() -> None:
    world = start_cluster()
    with connect(world) as anna:
        anna.engine.distances_us = dict.fromkeys(followers(world), 4 * MS)
        warm_up(world, anna)
        assert all(us in TWO_TRIPS_US for us in time_reads(world, anna, 130))
        assert count_questions(world) <= 12


@pytest.mark.parametrize("distant", [0, 1])
def test_nearest_follower_is_chosen(distant: int) -> None:
    world = start_cluster()
    with connect(world) as anna:
        anna.engine.distances_us = {followers(world)[distant]: 550}
        warm_up(world, anna)
        assert all(us in ONE_TRIP_US for us in time_reads(world, anna, 10))


def test_late_witnesses_delay_one_read_each_and_are_used_again() -> None:
    world = start_cluster()
    with connect(world) as anna:
        warm_up(world, anna)
        anna.engine.distances_us = dict.fromkeys(followers(world), 20 * MS)
        durations_us = time_reads(world, anna, 12)
        assert all(us < 2 * TWO_TRIPS_US.stop for us in durations_us[:2])
        assert all(us in TWO_TRIPS_US for us in durations_us[2:])
        anna.engine.distances_us = {}
        assert time_reads(world, anna, 40)[-1] in ONE_TRIP_US


def test_late_witness_still_wins_against_a_slower_plain_read() -> None:
    world = start_cluster()
    with connect(world) as anna:
        warm_up(world, anna)
        anna.engine.distances_us = dict.fromkeys(followers(world), 2 * MS)
        world.delay_us = (20 * MS, 20 * MS)
        assert time_reads(world, anna, 1)[0] < 7 * MS


def test_outdated_duration_of_plain_reads_is_noticed() -> None:
    """The followers were worth asking only while the leader was slow to confirm its reads."""
    world = start_cluster()
    with connect(world) as anna:
        anna.engine.distances_us = dict.fromkeys(followers(world), 4 * MS)
        world.delay_us = (10 * MS, 10 * MS)
        warm_up(world, anna)
        assert count_witnessed(anna)
        world.delay_us = (ROUND_TRIP_US // 2,) * 2
        assert all(us in TWO_TRIPS_US for us in time_reads(world, anna, 40)[-20:])


def test_busy_leader_shares_heartbeats_and_its_clients_stop_asking() -> None:
    world = start_cluster()
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(world, f"c{number}")) for number in range(8)]
        for client in clients:
            warm_up(world, client)
        questions = count_questions(world)
        for _ in range(80):
            reads = [client.start(by_get(client.kv)) for client in clients]
            reads += [world.submit(world.leader(), "get", key=b"k") for _ in range(5)]
            # The requests pile up, as at a leader that is short of CPU time.
            world.pause(world.leader())
            world.run(ROUND_TRIP_US)
            world.resume(world.leader())
            world.run(10 * MS)
            assert all(read.result() == b"v" for read in reads[: len(clients)])
        assert count_questions(world) - questions < 80 * len(clients) / 4


def test_new_leader_gets_witnesses_too() -> None:
    world = start_cluster()
    with connect(world) as anna:
        warm_up(world, anna)
        world.kill(world.leader())
        world.run(5 * SECOND)  # The client refreshes its list of members.
        assert time_reads(world, anna, 20)[-1] in ONE_TRIP_US


def test_short_command_batches_and_serializable_reads_ask_no_questions() -> None:
    async def read_batch(kv: Any) -> None:
        await asyncio.gather(kv.get("k"), kv.get("l"))

    world = start_cluster()
    with connect(world) as anna:
        time_reads(world, anna, 8)
        assert not count_questions(world)
        warm_up(world, anna)
        questions = count_questions(world)
        anna.run(read_batch(anna.kv))
        anna.run(anna.kv.get("k", consistency="serializable"))
        assert count_questions(world) == questions


def test_cluster_of_an_earlier_level_is_asked_no_questions() -> None:
    world = start_cluster(level=7)
    with connect(world) as anna:
        warm_up(world, anna)
        assert not count_questions(world)
        counters = (world.nodes[name].actors.gateway.counters for name in world.names)
        assert not any(each.get("rejected_unsupported") for each in counters)
    assert (
        world.call(world.leader(), "get", {"testimonies": bytes(16)}, key=b"k").code
        == "unsupported"
    )


def test_questions_count_as_requests_in_flight() -> None:
    world = start_cluster()
    follower = followers(world)[0]
    world.message_filter = lambda _name, _address, msg: type(msg).__name__ != "AskWitness"
    for _ in range(MAX_REQUESTS_PER_CONNECTION // 256):
        world.send(follower, *[("witness",)] * 256)
    world.run(100 * MS)
    assert world.call(follower, "witness").code == "busy"


def test_small_reads_after_large_ones_do_not_wait_for_distant_followers() -> None:
    world = start_cluster()
    with connect(world) as anna:
        anna.run(anna.kv.put("large", bytes(100_000)))
        anna.engine.limit_link(2_500_000)
        anna.engine.distances_us = dict.fromkeys(followers(world), 4 * MS)
        for _ in range(12):
            anna.run(anna.kv.get("large"))
        assert count_witnessed(anna)
        assert all(us in TWO_TRIPS_US for us in time_reads(world, anna, 5)[1:])


@pytest.mark.parametrize("pause_s", [0, 0.05])
def test_pages_that_are_read_ahead_are_witnessed_however_busy_the_caller(pause_s: float) -> None:
    async def read_all(client: ClientProcess) -> None:
        async for _item in client.kv.list("page/", limit=1):
            client.loop.block(int(pause_s * SECOND))

    world = start_cluster()
    with connect(world) as anna:
        for number in range(10):
            anna.run(anna.kv.put(f"page/{number}", "v"))
        warm_up(world, anna)
        before = count_witnessed(anna)
        anna.run(read_all(anna))
        assert count_witnessed(anna) - before >= 10


def test_check_of_correctness_meets_witnesses_in_another_region() -> None:
    world = start_cluster()
    world.delay_us = (70 * MS, 70 * MS)
    with connect(world) as anna:
        anna.engine.distances_us = dict.fromkeys(followers(world), 70 * MS)
        insist_on_witnesses(anna)
        warm_up(world, anna)
        assert count_witnessed(anna)

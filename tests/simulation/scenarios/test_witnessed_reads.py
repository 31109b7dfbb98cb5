"""Tests that witnessed reads are never stale. `dkv_actors.core.raft.reads` lists the conditions.

Isolated leaders do not step down for a minute. Clients reach all nodes despite a partition.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from random import Random
from typing import Any

import pytest

from dkv._errors import Code, Unavailable, Uncertain
from dkv._limits import MS, SECOND
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AppendEntries, Commit, Heartbeat
from dkv_actors.core.messages.messages import Testimony as Answer
from dkv_actors.core.raft.reads import _testify
from tests.simulation.scenarios.deposed_leader import (
    SLOW_STEP_DOWN,
    assert_not_stale,
    depose_leader,
)
from tests.support.seeds import seed_ranges, seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.witnessed_reads import (
    FIVE,
    READS,
    THREE,
    ask,
    by_get,
    count_unconfirmed,
    count_witnessed,
    followers,
    insist_on_witnesses,
    warm_up,
)
from tests.support.simulator.world import World, accept_all


def start_cluster(seed: int, names: tuple[str, ...] = THREE) -> tuple[World, str]:
    world = World(seed, names=names, timing=SLOW_STEP_DOWN)
    leader = world.serve()
    assert world.put(leader, b"k", b"old").ok
    world.run(world.timing.heartbeat_us)
    return world, leader


def start_client(world: World) -> ClientProcess:
    client = ClientProcess(world, "anna")
    insist_on_witnesses(client)
    warm_up(world, client)
    assert count_witnessed(client)
    return client


def depose_minority(world: World, *minority: str) -> None:
    world.partition(*minority)
    world.run_until(lambda: world.leader() not in minority)
    assert world.put(world.leader() or "", b"k", b"new").ok


# -- The client's checks ---------------------------------------------------------------------------
def read_at_deposed_leader(
    seed: int,
    read: Callable[[Any], Awaitable[bytes]] = by_get,
    names: tuple[str, ...] = THREE,
    *,
    freezes_witnesses: bool = False,
) -> None:
    world, old_leader = start_cluster(seed, names)
    with start_client(world) as anna:
        others = followers(world)
        depose_leader(world, old_leader)
        for name in others if freezes_witnesses else ():
            world.pause(name)
            world.after(300 * MS, lambda name=name: world.resume(name))
        answered = count_unconfirmed(world, old_leader)
        assert anna.run(read(anna.kv)) == b"new"
        assert count_unconfirmed(world, old_leader) == answered + 1


def read_with_frozen_witnesses(seed: int) -> None:
    read_at_deposed_leader(seed, freezes_witnesses=True)


@pytest.mark.parametrize("freezes_witnesses", [False, True])
@pytest.mark.parametrize(("read", "names"), [(by_get, FIVE), *((read, THREE) for read in READS)])
@pytest.mark.parametrize("seed", seeds(2))
def test_deposed_leader_is_not_believed(seed, read, names, freezes_witnesses) -> None:
    read_at_deposed_leader(seed, read, names, freezes_witnesses=freezes_witnesses)


def error_of_deposed_leader(seed: int) -> None:
    """The deposed leader does not know the newest revision, and says that it is in the future."""
    world, old_leader = start_cluster(seed)
    with start_client(world) as anna:
        revision = world.get(depose_leader(world, old_leader), b"k").revision
        assert anna.run(anna.kv.get("k", revision=revision)).value == b"new"


def one_of_two_witnesses_agrees(seed: int) -> None:
    world, old_leader = start_cluster(seed, FIVE)
    loyal, *others = followers(world)
    with ClientProcess(world, "anna") as anna:
        anna.engine.distances_us = dict.fromkeys(others, MS)
        insist_on_witnesses(anna)
        for _ in range(2):
            warm_up(world, anna)
        depose_minority(world, old_leader, loyal)
        assert ask(world, loyal)
        assert anna.run(by_get(anna.kv)) == b"new"


# -- The leader's checks ---------------------------------------------------------------------------
def assert_insufficient(world: World, old_leader: str, testimonies: bytes) -> None:
    """Check that a deposed leader does not rely on these testimonies."""
    header = {"ttl_ms": 60_000, "testimonies": testimonies}
    term = world.nodes[old_leader].raft.term
    request_id = world.submit(old_leader, "get", header, key=b"k")
    world.run(50 * MS)
    assert world.get_outcome(request_id) is None
    assert world.nodes[old_leader].raft.term == term
    world.heal()
    assert_not_stale(world, request_id)


def own_testimony(world: World, name: str) -> bytes:
    """Return what a node would testify if it were a voting follower."""
    raft = world.nodes[name].raft
    return _testify(raft.term, raft.disk_id)


def one_witness_twice_among_five(seed: int) -> None:
    world, leader = start_cluster(seed, FIVE)
    loyal = followers(world)[0]
    testimonies = ask(world, loyal, loyal)
    depose_minority(world, leader, loyal)
    assert_insufficient(world, leader, testimonies)


def leader_as_its_own_witness(seed: int) -> None:
    world, leader = start_cluster(seed)
    assert not ask(world, leader)
    depose_leader(world, leader)
    assert_insufficient(world, leader, own_testimony(world, leader))


def learner_as_witness(seed: int) -> None:
    world, leader = start_cluster(seed)
    world.join("n4", leader, learner=True)
    world.run_until(world.is_serving)
    assert not ask(world, "n4")
    depose_minority(world, leader, "n4")
    assert_insufficient(world, leader, own_testimony(world, "n4"))


def removed_member_as_witness(seed: int) -> None:
    world, leader = start_cluster(seed, FIVE)
    removed, loyal, *_ = followers(world)
    testimonies = ask(world, removed, loyal)
    assert not isinstance(world.call_admin(leader, "member_remove", name=removed), Code)
    depose_leader(world, leader)
    assert_insufficient(world, leader, testimonies)


def witness_of_a_later_term(seed: int) -> None:
    world, old_leader = start_cluster(seed)
    new_leader = depose_leader(world, old_leader)
    (witness,) = set(world.names) - {old_leader, new_leader}
    testimony = ask(world, witness)
    assert testimony
    assert_insufficient(world, old_leader, testimony)


def read_at_a_new_leader(seed: int) -> None:
    """The new leader has an acknowledged write, but does not know that it is committed."""
    world, old_leader = start_cluster(seed)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Commit | Heartbeat)
    assert world.put(old_leader, b"k", b"new").ok
    world.crash(old_leader)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, AppendEntries | Commit)
    world.run_until(lambda: world.leader() is not None)
    world.run(2 * world.timing.heartbeat_us)
    testimony = ask(world, *followers(world))
    assert testimony
    request_id = world.submit(world.leader() or "", "get", {"testimonies": testimony}, key=b"k")
    world.run(50 * MS)
    world.release_held_frames()
    assert world.wait_for_outcome(request_id).item.value == b"new"


def plain_read_beside_a_witnessed_one(seed: int) -> None:
    world, leader = start_cluster(seed)
    testimony = ask(world, followers(world)[0])
    depose_leader(world, leader)
    witnessed_id = world.submit(leader, "get", {"testimonies": testimony}, key=b"k")
    plain_id = world.submit(leader, "get", {"ttl_ms": 60_000}, key=b"k")
    assert world.wait_for_outcome(witnessed_id).item.value == b"old"
    world.run(50 * MS)
    world.heal()
    assert_not_stale(world, plain_id)


# -- The witness's checks --------------------------------------------------------------------------
def witness_with_a_rolled_back_disk(seed: int) -> None:
    """A witness has helped to replace the leader, and forgets that."""
    world, old_leader = start_cluster(seed)
    world.run(SECOND)
    witness = followers(world)[0]
    testimony = ask(world, witness)
    old_disk = world.nodes[witness].disk.copy()
    depose_leader(world, old_leader)
    world.crash(witness)
    world.invariants.tampered_nodes.add(witness)
    world.nodes[witness].disk = old_disk
    world.partition(witness)
    world.start(witness)
    world.run(100 * MS)
    assert own_testimony(world, witness) == testimony
    assert not ask(world, witness)


def question_after_a_delayed_answer(seed: int) -> None:
    """The gateway lags: it has heard nothing from the consensus actor since before the election."""
    world, old_leader = start_cluster(seed)
    witness = followers(world)[0]
    testimony = ask(world, witness)
    delayed = []

    def delay_answers(_name: str, _address: Local, msg: Any) -> bool:
        if type(msg) is Answer:
            delayed.append(msg)
        return type(msg) is not Answer

    world.message_filter = delay_answers
    early_id = world.submit(witness, "witness")
    depose_leader(world, old_leader)
    late_id = world.submit(witness, "witness")
    world.run(MS)
    world.message_filter = accept_all
    for msg in delayed:
        world.deliver(witness, Local.GATEWAY, msg)
        world.run(MS)
        if world.get_outcome(late_id):
            break
    assert world.wait_for_outcome(early_id, 0).result[0] == testimony
    assert world.wait_for_outcome(late_id, 0).result[0] != testimony


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize(
    "scenario",
    [
        error_of_deposed_leader,
        one_of_two_witnesses_agrees,
        one_witness_twice_among_five,
        leader_as_its_own_witness,
        learner_as_witness,
        removed_member_as_witness,
        witness_of_a_later_term,
        read_at_a_new_leader,
        plain_read_beside_a_witnessed_one,
        witness_with_a_rolled_back_disk,
        question_after_a_delayed_answer,
    ],
)
def test_check_prevents_a_stale_read(scenario: Callable[[int], None], seed: int) -> None:
    scenario(seed)


# -- Random faults ---------------------------------------------------------------------------------
class Register:
    """One client counts up in a key, and others check that they never read a superseded number."""

    def __init__(self, rng: Random) -> None:
        self.newest = 0  # The highest number that any completed call has written or read.
        self.stale_reads: list[str] = []
        self._rng = rng

    async def write(self, kv: Any) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(0, 0.1))
            with suppress(Unavailable, Uncertain):
                number = await kv.add("k", 1, timeout=0.3)
                self.newest = max(self.newest, number)

    async def read(self, kv: Any) -> None:
        while True:
            # A slow reader still believes in a leader long after it was replaced.
            await asyncio.sleep(self._rng.choice((*[0.002] * 20, 1.5)))
            required = self.newest
            with suppress(Unavailable):
                number = int(await self._rng.choice(READS)(kv))
                if number < required:
                    self.stale_reads.append(f"read {number} after {required}")
                self.newest = max(self.newest, number)


def change_members(world: World, rng: Random) -> None:
    voters = world.voters()
    leader = world.leader() or ""
    if len(voters) > 3 and rng.random() < 0.6:
        world.call_admin(leader, "member_remove", name=rng.choice(voters))
    elif len(world.names) < 7:
        world.join(f"n{len(world.names) + 1}", leader)


def read_under_random_faults(seed: int) -> None:
    rng = Random(seed)
    world = World(seed, names=rng.choice((THREE, FIVE)), timing=SLOW_STEP_DOWN, traced=False)
    assert world.put(world.serve(), b"k", b"0").ok
    register = Register(rng)
    with ExitStack() as stack:
        writer, *readers = (stack.enter_context(ClientProcess(world, name)) for name in "wxyz")
        tasks = [writer.start(register.write(writer.kv))]
        for reader in readers:
            insist_on_witnesses(reader)
            warm_up(world, reader)
            reader.engine.reply_loss = rng.choice((0, 0.005))
            reader.engine.distances_us = {name: rng.randrange(2 * MS) for name in world.names}
            tasks += [reader.start(register.read(reader.kv)) for _ in range(rng.choice((1, 2)))]
        for _ in range(3):
            world.run(300 * MS)
            if rng.random() < 0.5:
                change_members(world, rng)
                world.run_until(lambda: world.leader() in world.voters())
            leader = world.leader() or ""
            others = [name for name in world.voters() if name != leader]
            world.partition(leader, *rng.sample(others, rng.randrange(max(len(others) // 2, 1))))
            world.run(rng.randrange(1_500 * MS))
            frozen = rng.choice(others)
            world.pause(frozen)
            world.run(rng.randrange(300 * MS))
            world.resume(frozen)
            world.run(rng.randrange(1_000 * MS))
            world.heal()
            world.run(300 * MS)
            world.run_until(lambda: world.leader() is not None)
        assert not register.stale_reads
        assert not any(task.done() for task in tasks), tasks
        assert register.newest
        assert sum(map(count_witnessed, readers))


@pytest.mark.parametrize("seed_range", seed_ranges(quick=1, ci=6, nightly=200))
def test_no_read_is_stale_under_random_faults(seed_range: range) -> None:
    for seed in seed_range:
        print("seed", seed)
        read_under_random_faults(seed)

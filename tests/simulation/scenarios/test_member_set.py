"""`dkvctl member set` reaches any list of members, or refuses before it changes anything."""

from collections.abc import Callable
from contextlib import suppress
from itertools import combinations
from random import Random
from typing import Any

import msgpack
import pytest

from dkv.admin.membership.reconciler import MembershipReconciler
from dkv.errors import Code, request_error
from dkv.limits import MAX_MEMBERS, MS, SECOND
from dkv.messages.messages import DiskPressure
from dkv.tool_errors import PreconditionError, UnreachableError
from tests.support.seeds import seeds
from tests.support.simulator.world import World


class Killed(Exception):
    pass


def first(count: int) -> list[str]:
    return [f"n{number + 1}" for number in range(count)]


class Job:
    """Runs the command in a world, through any node that runs. `changes` has the requests that
    were sent to change something. `meanwhile` runs while such a request is under way."""

    def __init__(self, seed: int, size: int) -> None:
        self.world = World(seed, first(size))
        self.rng = Random(seed)
        self.changes: list[tuple[str, str]] = []
        self.meanwhile: Callable[[], None] = lambda: None
        self.starts_nodes = True

    def reconciler(
        self, wanted: list[str], *, wait_for_voters: bool = True
    ) -> MembershipReconciler:
        return MembershipReconciler(
            self._ask,
            set(wanted),
            60,
            wait_for_voters=wait_for_voters,
            log=print,
            now_s=lambda: self.world.now_us / SECOND,
            sleep=self._sleep,
        )

    def roles(self) -> dict[str, str]:
        """The role of each member. A leader is called a voter."""
        members = self.reconciler([]).plan().member_list["members"]
        return {m["name"]: m["role"].replace("leader", "voter") for m in members}

    def _ask(self, op: str, **fields: Any) -> Any:
        world = self.world
        number = world.submit_admin(self.rng.choice(world.running()), op, **fields)
        if op != "member_list":
            self.changes.append((op, fields.get("name", "")))
            self.meanwhile()
        give_up_us = world.now_us + 2 * SECOND
        world.run_until(lambda: number in world.admin_responses or world.now_us > give_up_us)
        told = world.admin_responses.get(number)
        if told is None:
            raise request_error(Code.LOST, "no answer came", "unknown")
        if told.code != Code.OK:
            raise request_error(Code(told.code), msgpack.unpackb(told.result), "no")
        return msgpack.unpackb(told.result)

    def _sleep(self, seconds: float) -> None:
        """Meanwhile all invited nodes start, and ask to join at the same moment."""
        world = self.world
        leader = self.world.leader()
        records = world.nodes[leader].raft.config.records if leader and self.starts_nodes else ()
        for name in [record.name for record in records if not record.disk_id]:
            if name not in world.running():
                world.create_joining_node(name)
                world.start(name)
            where = {"peer_address": f"{name}:2380", "client_address": f"{name}:3000"}
            disk = getattr(world.nodes[name].actors, "disk_id", 0)
            world.submit_admin(str(leader), "join", name=name, disk=disk, **where)
        world.run(int(seconds * SECOND))


def voters(names: list[str]) -> dict[str, str]:
    return dict.fromkeys(names, "voter")


@pytest.mark.parametrize("size", [5, MAX_MEMBERS])
def test_all_newcomers_are_invited_first_and_then_start_together(size: int) -> None:
    job = Job(1, 3)
    job.world.serve()
    job.starts_nodes = False
    job.reconciler(first(size), wait_for_voters=False).reconcile()
    assert job.roles() == dict.fromkeys(first(size), "invited") | voters(first(3))
    with pytest.raises(PreconditionError, match="n4 has not joined yet"):
        job.reconciler(first(size)).reconcile()
    job.starts_nodes = True
    job.reconciler(first(size)).reconcile()
    assert job.world.voters() == first(size)
    assert job.changes == [("member_add", name) for name in first(size)[3:]]


def test_invitations_are_withdrawn_and_a_learner_is_promoted() -> None:
    job = Job(1, 3)
    job.world.join("n4", job.world.serve(), learner=True)
    job.starts_nodes = False
    job.reconciler(first(6), wait_for_voters=False).reconcile()
    job.reconciler(first(4)).reconcile()
    assert job.roles() == voters(first(4))


def test_the_leader_goes_last_and_hands_over_first() -> None:
    job = Job(1, 5)
    leader = job.world.serve()
    other, *kept = (name for name in first(5) if name != leader)
    job.reconciler(kept, wait_for_voters=False).reconcile()
    removals = [("member_remove", other), ("leader_transfer", ""), ("member_remove", leader)]
    assert job.changes == removals
    assert job.roles() == voters(kept)


def test_it_waits_for_a_cluster_that_has_not_formed() -> None:
    job = Job(1, 3)
    job.starts_nodes = False
    job.world.start("n1", "n2")
    with pytest.raises(UnreachableError, match="no leader answers"):
        job.reconciler(first(3)).plan()
    job.world.start("n3")
    job.reconciler(first(4), wait_for_voters=False).reconcile()
    assert job.roles() == voters(first(3)) | {"n4": "invited"}


def test_a_voter_with_a_full_disk_does_not_count_for_the_quorum() -> None:
    """It answers the leader, but stores no entry. So a change that needs it never commits."""
    job = Job(1, 3)
    leader = job.world.serve()
    full, other = sorted({*first(3)} - {leader})
    job.world.nodes[full].disk.pressure = DiskPressure.CRITICAL
    job.world.run(5 * SECOND)
    with pytest.raises(PreconditionError, match=f"quorum would be lost.*Bring {full} back"):
        job.reconciler([leader, full]).reconcile()
    assert job.changes == []
    job.reconciler([leader]).reconcile()
    assert job.changes == [("member_remove", full), ("member_remove", other)]


def test_exactly_the_lists_that_lose_the_quorum_are_refused() -> None:
    """Two of five died a moment ago, so the leader still calls them alive."""
    job = Job(1, 5)
    leader = job.world.serve()
    dead = [name for name in first(5) if name != leader][:2]
    for name in dead:
        job.world.crash(name)
    job.world.run(5 * MS)
    for size in (3, 2, 1, 4, 5):
        for kept in sorted(combinations(first(5), size), key=lambda c: -len({*c} & {*dead})):
            is_lost = 2 * len({*kept} - {*dead}) <= size
            assert bool(job.reconciler([*kept], wait_for_voters=False).plan().problem) == is_lost, (
                kept
            )
    assert "no voter would be left" in job.reconciler(["n6"], wait_for_voters=False).plan().problem
    with pytest.raises(
        PreconditionError, match=f"quorum would be lost.*Bring {dead[0]}, {dead[1]} back"
    ):
        job.reconciler([leader, *dead]).reconcile()
    assert job.changes == []
    job.reconciler([leader]).reconcile()
    assert job.world.put(leader, b"k", b"v").ok


def test_a_full_cluster_makes_room_for_a_newcomer() -> None:
    job = Job(1, MAX_MEMBERS)
    job.world.serve()
    wanted = [*first(MAX_MEMBERS)[2:], "x1", "x2"]
    job.reconciler(wanted).reconcile()
    assert job.world.voters() == wanted


@pytest.mark.parametrize("seed", seeds(6))
def test_any_list_is_reached_although_leaders_and_the_command_are_killed(seed: int) -> None:
    job = Job(seed, 3)
    world = job.world
    rng = job.rng
    assert world.put(world.serve(), b"k", b"v").ok

    def disturb() -> None:
        world.run(rng.randrange(3 * MS))
        if rng.random() < 0.3 and (leader := world.leader()):
            world.restart(leader)
        if rng.random() < 0.3:
            raise Killed

    job.meanwhile = disturb
    for _ in range(3):
        wanted = sorted(rng.sample(first(7), rng.randint(1, 5)))
        is_done = False
        while not is_done:
            with suppress(Killed):
                job.reconciler(wanted).reconcile()
                is_done = True
        assert job.roles() == voters(wanted)
        for name in {*world.running()} - {*wanted}:
            world.crash(name)
    world.run_until(world.is_serving)
    assert world.get(wanted[0], b"k").item.value == b"v"

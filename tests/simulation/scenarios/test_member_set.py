"""Tests that `dkvctl member set` reaches the target membership, or fails before any change."""

from collections.abc import Callable
from contextlib import suppress
from itertools import combinations
from random import Random

import msgpack
import pytest

from dkv._errors import Code, request_error
from dkv._limits import MAX_MEMBERS, MS, SECOND
from dkv._protocol import ops
from dkv.client._results import Response
from dkv_actors.core.messages.messages import DiskPressure
from dkv_services.admin.membership.reconciler import MembershipReconciler
from dkv_services.tool_errors import PreconditionError, UnreachableError
from tests.support.seeds import seeds
from tests.support.simulator.world import World


class KilledError(Exception):
    """Simulates that the dkvctl process is killed."""


def node_names(count: int) -> list[str]:
    return [f"n{number + 1}" for number in range(count)]


class MemberSetHarness:
    """Runs the command against a simulated cluster, through randomly chosen nodes.

    Attributes:
        changes: The operation and member name of every change requested so far.
        on_change: Called while a change request is in flight.
        starts_nodes: Whether invited nodes (added, but not yet joined) start automatically.
    """

    def __init__(self, seed: int, size: int) -> None:
        self.world = World(seed, node_names(size))
        self.rng = Random(seed)
        self.changes: list[tuple[str, str]] = []
        self.on_change: Callable[[], None] = lambda: None
        self.starts_nodes = True

    def reconciler(
        self, target: list[str], *, wait_for_voters: bool = True
    ) -> MembershipReconciler:
        return MembershipReconciler(
            self._request,
            set(target),
            60,
            wait_for_voters=wait_for_voters,
            log=print,
            now_s=lambda: self.world.now_us / SECOND,
            sleep=self._sleep,
        )

    def roles(self) -> dict[str, str]:
        """Return the role of each member, counting the leader as a voter."""
        members = self.reconciler([]).plan().member_list.members
        return {member.name: member.role.replace("leader", "voter") for member in members}

    def _request(self, operation: ops.Operation) -> Response:
        op = operation.kind.name
        fields = ops.explicit_arguments(operation.to_wire())
        world = self.world
        request_id = world.submit_admin(self.rng.choice(world.running()), op, **fields)
        if op != "member_list":
            self.changes.append((op, fields.get("name", "")))
            self.on_change()
        deadline_us = world.now_us + 2 * SECOND
        world.run_until(lambda: request_id in world.admin_responses or world.now_us > deadline_us)
        response = world.admin_responses.get(request_id)
        if response is None:
            raise request_error(Code.CONNECTION_LOST, "no response", "unknown")
        if response.code != Code.OK:
            raise request_error(Code(response.code), msgpack.unpackb(response.result), "no")
        return Response(msgpack.unpackb(response.result), store_revision=0)

    def _sleep(self, seconds: float) -> None:
        """Start all invited nodes, let them request to join simultaneously, and advance time."""
        world = self.world
        leader = self.world.leader()
        records = world.nodes[leader].raft.config.records if leader and self.starts_nodes else ()
        # A member has no disk id until it has joined.
        for name in [record.name for record in records if not record.disk_id]:
            if name not in world.running():
                world.create_joining_node(name)
                world.start(name)
            addresses = {"peer_address": f"{name}:2380", "client_address": f"{name}:3000"}
            disk_id = getattr(world.nodes[name].actors, "disk_id", 0)
            world.submit_admin(str(leader), "join", name=name, disk_id=disk_id, **addresses)
        world.run(int(seconds * SECOND))


def voters(names: list[str]) -> dict[str, str]:
    return dict.fromkeys(names, "voter")


@pytest.mark.ci
@pytest.mark.parametrize("size", [5, MAX_MEMBERS])
def test_all_new_members_are_invited_before_any_starts(size: int) -> None:
    harness = MemberSetHarness(1, 3)
    # `serve` starts the nodes, and returns the name of the leader.
    harness.world.serve()
    harness.starts_nodes = False
    harness.reconciler(node_names(size), wait_for_voters=False).reconcile()
    assert harness.roles() == dict.fromkeys(node_names(size), "invited") | voters(node_names(3))
    with pytest.raises(PreconditionError, match="n4 has not joined yet"):
        harness.reconciler(node_names(size)).reconcile()
    harness.starts_nodes = True
    harness.reconciler(node_names(size)).reconcile()
    assert harness.world.voters() == node_names(size)
    assert harness.changes == [("member_add", name) for name in node_names(size)[3:]]


def test_invitations_are_withdrawn_and_learner_is_promoted() -> None:
    harness = MemberSetHarness(1, 3)
    harness.world.join("n4", harness.world.serve(), learner=True)
    harness.starts_nodes = False
    harness.reconciler(node_names(6), wait_for_voters=False).reconcile()
    harness.reconciler(node_names(4)).reconcile()
    assert harness.roles() == voters(node_names(4))


def test_leader_is_removed_last_after_leadership_transfer() -> None:
    harness = MemberSetHarness(1, 5)
    leader = harness.world.serve()
    other, *remaining = (name for name in node_names(5) if name != leader)
    harness.reconciler(remaining, wait_for_voters=False).reconcile()
    removals = [("member_remove", other), ("leader_transfer", ""), ("member_remove", leader)]
    assert harness.changes == removals
    assert harness.roles() == voters(remaining)


def test_command_waits_for_bootstrap() -> None:
    harness = MemberSetHarness(1, 3)
    harness.starts_nodes = False
    harness.world.start("n1", "n2")
    with pytest.raises(UnreachableError, match="cannot reach a leader"):
        harness.reconciler(node_names(3)).plan()
    harness.world.start("n3")
    harness.reconciler(node_names(4), wait_for_voters=False).reconcile()
    assert harness.roles() == voters(node_names(3)) | {"n4": "invited"}


@pytest.mark.ci
def test_voter_with_full_disk_does_not_count_for_quorum() -> None:
    """The voter responds but stores no entries, so a change that needs it would never commit."""
    harness = MemberSetHarness(1, 3)
    leader = harness.world.serve()
    full, other = sorted({*node_names(3)} - {leader})
    harness.world.nodes[full].disk.pressure = DiskPressure.CRITICAL
    harness.world.run(5 * SECOND)
    with pytest.raises(PreconditionError, match=f"would lose quorum.*Fix {full} first"):
        harness.reconciler([leader, full]).reconcile()
    assert harness.changes == []
    harness.reconciler([leader]).reconcile()
    assert harness.changes == [("member_remove", full), ("member_remove", other)]


@pytest.mark.ci
def test_only_targets_that_lose_quorum_are_rejected() -> None:
    """Two of five nodes have only just crashed, so the leader still considers them alive."""
    harness = MemberSetHarness(1, 5)
    leader = harness.world.serve()
    dead = [name for name in node_names(5) if name != leader][:2]
    for name in dead:
        harness.world.crash(name)
    harness.world.run(5 * MS)
    for size in (3, 2, 1, 4, 5):
        for remaining in sorted(
            combinations(node_names(5), size), key=lambda names: -len({*names} & {*dead})
        ):
            loses_quorum = 2 * len({*remaining} - {*dead}) <= size
            plan = harness.reconciler([*remaining], wait_for_voters=False).plan()
            assert bool(plan.problem) == loses_quorum, remaining
    assert "no voters left" in harness.reconciler(["n6"], wait_for_voters=False).plan().problem
    with pytest.raises(
        PreconditionError, match=f"would lose quorum.*Fix {dead[0]}, {dead[1]} first"
    ):
        harness.reconciler([leader, *dead]).reconcile()
    assert harness.changes == []
    harness.reconciler([leader]).reconcile()
    assert harness.world.put(leader, b"k", b"v").ok


@pytest.mark.ci
def test_cluster_at_member_limit_removes_before_adding() -> None:
    harness = MemberSetHarness(1, MAX_MEMBERS)
    harness.world.serve()
    target = [*node_names(MAX_MEMBERS)[2:], "x1", "x2"]
    harness.reconciler(target).reconcile()
    assert harness.world.voters() == target


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(6))
def test_target_is_reached_despite_leader_and_command_crashes(seed: int) -> None:
    harness = MemberSetHarness(seed, 3)
    world = harness.world
    rng = harness.rng
    assert world.put(world.serve(), b"k", b"v").ok

    def inject_faults() -> None:
        world.run(rng.randrange(3 * MS))
        if rng.random() < 0.3 and (leader := world.leader()):
            world.restart(leader)
        if rng.random() < 0.3:
            raise KilledError

    harness.on_change = inject_faults
    for _ in range(3):
        target = sorted(rng.sample(node_names(7), rng.randint(1, 5)))
        is_done = False
        while not is_done:
            with suppress(KilledError):
                harness.reconciler(target).reconcile()
                is_done = True
        assert harness.roles() == voters(target)
        for name in {*world.running()} - {*target}:
            world.crash(name)
    world.run_until(world.is_serving)
    assert world.get(target[0], b"k").item.value == b"v"

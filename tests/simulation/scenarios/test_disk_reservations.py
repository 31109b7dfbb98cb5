"""No way of deleting or copying keys overfills a disk, although the requests are tiny."""

import pytest

from dkv._errors import Code
from dkv._limits import MAX_IMPLICIT_DELETE_BYTES, MIB, MS, SECOND
from dkv._protocol.ops import explicit_arguments
from dkv._protocol.schema import RawOp
from dkv_actors.consensus.disk_reservations import DiskReservations
from dkv_actors.core.limits import SPACE_AMPLIFICATION
from dkv_actors.core.messages.messages import DiskSpaceChanged
from tests.support.protocol.requests import execute_op, pick_follower, take, txn
from tests.support.simulator.world import World

LEASES = range(1, 7)
KEYS_PER_LEASE = 125
TTL_MS = 5_000
# Deleting one lease's keys takes about 1.5 MiB, so only some of the deletes fit.
AVAILABLE_BYTES = 6 * MIB


def filled_world() -> tuple[World, str]:
    """Return a cluster in which each lease has long keys under its own prefix, and the leader."""
    world = World(seed=1)
    leader = world.serve()
    for lease in LEASES:
        puts = [
            ("put", b"%d/%04000d" % (lease, n), b"", None, lease) for n in range(KEYS_PER_LEASE)
        ]
        assert execute_op(world, leader, txn(("lease_grant", lease, TTL_MS), *puts)).ok
    world.run(SECOND)
    return world, leader


def leave_available(world: World, size: int, *names: str) -> None:
    for name in names or world.names:
        world.nodes[name].disk.available_bytes = size
    world.run(SECOND)


def request_for(way: str, lease: int) -> RawOp:
    delete_range = ("delete_range", b"%d/" % lease, b"%d0" % lease)
    return {
        "range": delete_range,
        "range in txn": txn(delete_range),
        "lease_revoke": ("lease_revoke", lease),
        "revoke in txn": txn(("lease_revoke", lease)),
        "copy": ("copy", b"%d/" % lease, b"to/%d/" % lease),
    }[way]


@pytest.mark.ci
@pytest.mark.parametrize("way", ["range", "range in txn", "lease_revoke", "revoke in txn", "copy"])
def test_concurrent_writes_through_all_nodes_and_expiry_fit_on_disk(way: str) -> None:
    world, leader = filled_world()
    leave_available(world, AVAILABLE_BYTES)
    for lease, name in zip(LEASES, 2 * list(world.names), strict=True):
        op = request_for(way, lease)
        world.submit(name, op[0], **explicit_arguments(op))
        world.run(100)  # Each request gets a batch of its own.
    world.run(2 * TTL_MS * MS)
    for node in world.nodes.values():
        assert 0 <= node.disk.available_bytes < AVAILABLE_BYTES - MIB
    rejection = execute_op(world, leader, request_for(way, LEASES[-1]))
    assert (rejection.code, rejection.applied) == ("disk_low", "no")
    assert world.call(leader, "lease_renew", lease=LEASES[-1]).ok
    assert world.call(leader, "compact").ok

    leave_available(world, 100 * MIB)
    world.run_until(lambda: not world.nodes[leader].state.leases.by_id)


@pytest.mark.parametrize("delete", [("delete_range",), ("delete", b"k")])
def test_renewal_is_not_rejected_with_concurrent_delete(delete: RawOp) -> None:
    world = World(seed=1)
    leader = world.serve()
    leave_available(world, 0)
    outcomes = world.call_many(leader, delete, ("lease_renew", 1))
    assert [outcome.code for outcome in outcomes] == ["disk_low", "ok"]


@pytest.mark.ci
def test_follower_with_less_space_than_leader_waits_for_space() -> None:
    world, leader = filled_world()
    name = pick_follower(world)
    leave_available(world, MIB, name)
    for lease in LEASES:
        assert world.call(leader, "lease_revoke", lease=lease).ok
    world.run(3 * SECOND)
    assert world.nodes[name].exit_error is None
    assert world.put(leader, b"k", b"v").ok
    assert world.get(name, b"k").code == "disk_low"

    leave_available(world, 100 * MIB, name)
    last_index = world.nodes[leader].state.applied_index
    world.run_until(lambda: world.nodes[name].raft.state_machine.durable_index >= last_index)


def test_new_leader_leaves_room_for_unapplied_entries_of_earlier_terms() -> None:
    size = MAX_IMPLICIT_DELETE_BYTES
    reservations = DiskReservations(first_index=10)

    def reserve(index: int, applied_index: int) -> Code | None:
        available_bytes = 2 * SPACE_AMPLIFICATION * size
        disk = DiskSpaceChanged(available_bytes=available_bytes, applied_index=applied_index)
        return reservations.reserve(index, size, disk)

    assert reserve(11, applied_index=7) is Code.BUSY
    assert reserve(11, applied_index=8) is None
    assert reserve(12, applied_index=9) is None
    assert reserve(13, applied_index=10) is Code.BUSY
    assert reserve(13, applied_index=11) is None


def test_take_is_rejected_on_a_low_disk_even_if_it_would_find_nothing() -> None:
    world = World(seed=1, names=["n1"])
    leader = world.serve()
    leave_available(world, 0)
    assert execute_op(world, leader, txn(take())).code == "disk_low"

"""Large entries and slow state machines: the log and the memory stay within their limits.

An overload never ends a lease.
"""

from random import Random

import pytest

from dkv.limits import (
    KIB,
    MAX_BACKLOG_BYTES,
    MAX_REQUESTS_PER_PRINCIPAL,
    MIB,
    MS,
    RETENTION,
    SECOND,
    ClusterLimits,
)
from dkv.messages.address import Local
from dkv.messages.entries import WINDOW_BYTES, entry_bytes
from dkv.messages.messages import Apply, FromClient
from dkv.protocol.frames import pack_message
from dkv.protocol.schema import RawOp
from dkv_actors.log.log import MAX_FETCH_BYTES
from tests.support.gateway_harness import GatewayHarness
from tests.support.requests import execute_op, leased_put, pick_follower, txn
from tests.support.seeds import seeds
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import Node, World

_STEP_BYTES = 3 * MIB  # by which a limit may be exceeded: an entry, and what is not counted yet


def log_bytes(node: Node) -> int:
    return sum(map(entry_bytes, node.disk.entries.values()))


def have_applied_all(world: World) -> bool:
    nodes = [world.nodes[name] for name in world.running()]
    last = max(node.raft.tail.last.index for node in nodes)
    return all(node.state.applied_index == last for node in nodes)


def log_obeys_its_limit(seed: int) -> None:
    """Entries of any size come, perhaps while a member is away, and then no more."""
    dice = Random(seed)
    limit = dice.randint(1, 3) * MIB
    world = World(seed, retention=RETENTION._replace(bytes=limit), traced=False)
    leader = world.serve()
    away = pick_follower(world)
    if seed % 2:
        world.crash(away)
    written = 0
    while written < 3 * limit:
        size = dice.choice((10, 50 * KIB, 300 * KIB, MIB))
        assert world.put(leader, b"k", bytes(size)).ok
        written += size
    if dice.random() < 0.5:
        world.restart(leader)
    for _ in range(2):
        world.run(5 * SECOND)
        for name in world.running():
            held = log_bytes(world.nodes[name])
            assert held <= limit, f"the log of {name} has {held} bytes, and its limit is {limit}"
        world.restart(away)
    world.run_until(lambda: have_applied_all(world))


@pytest.mark.parametrize("seed", seeds(2))
def test_the_log_obeys_its_limit_in_bytes(seed: int) -> None:
    log_obeys_its_limit(seed)


def test_a_node_that_starts_with_a_lower_limit_cuts_its_log_without_a_new_entry() -> None:
    world = World(1, traced=False)
    leader = world.serve()
    follower = world.nodes[pick_follower(world)]
    for _ in range(3):
        assert world.put(leader, b"k", bytes(MIB)).ok
    world.run(5 * SECOND)
    follower.plan = update_plan(follower.plan, retention=RETENTION._replace(bytes=2 * MIB))
    world.restart(follower.name)
    world.run(SECOND)
    assert log_bytes(follower) <= 2 * MIB


def test_a_member_catches_up_with_entries_that_are_larger_than_a_fetch() -> None:
    limits = ClusterLimits(value_bytes_max=MAX_FETCH_BYTES, request_bytes_max=2 * MAX_FETCH_BYTES)
    world = World(1, limits=limits, traced=False)
    leader = world.serve()
    away = pick_follower(world)
    world.crash(away)
    for size in (1, MAX_FETCH_BYTES, 1, 1):
        assert world.put(leader, b"k", bytes(size)).ok
    world.run(SECOND)
    for name in world.names:  # now the entries are only on disk
        world.restart(name)
        world.nodes[name].runners[Local.LOG].slow_us = 20 * MS  # so that a failure takes few turns
    world.run_until(lambda: have_applied_all(world), 3 * SECOND)


def entries_in_memory(node: Node) -> int:
    """Return the bytes of the entries that consensus and the state machine hold."""
    machine = node.runners[Local.MACHINE]
    held = [
        *node.raft.tail._entries.values(),
        *(item.entry for item in machine.actor._entries.waiting),
    ]
    held += [e for msg in machine.mailbox if isinstance(msg, Apply) for e in msg.entries]
    return sum({entry.index: entry_bytes(entry) for entry in held}.values())


def overload(seed: int, *, at_leader: bool, mib: int) -> list[str]:
    """Put `mib` MiB while one state machine is slow, and renew a lease meanwhile and for two TTLs
    more. Then the state machine recovers. Returns what came of the puts."""
    dice = Random(seed)
    world = World(seed, traced=False)
    leader = world.serve()
    door = pick_follower(world)
    slow = world.nodes[leader if at_leader else (set(world.names) - {leader, door}).pop()]
    term = slow.raft.term
    assert execute_op(world, door, txn(("grant", 7, 2_000), leased_put(b"held", 7))).ok
    slow.runners[Local.MACHINE].slow_us = dice.randint(500, 3_000) * MS
    codes = []
    for step in range(mib + 40):
        if step < mib:  # its condition fails, so only the log has the value
            codes.append(execute_op(world, door, ("put", b"k", bytes(MIB), 1)).code)
        world.run(10 * MS if step < mib else 100 * MS)
        if step % 8 == 0:
            assert execute_op(world, door, ("renew", 7)).result == 2_000, (
                "the lease was not renewed"
            )
        held = entries_in_memory(slow)
        bound = 2 * WINDOW_BYTES + 2 * _STEP_BYTES
        assert held <= bound, f"{held // MIB} MiB of entries are in memory"
        if at_leader:
            raft = slow.raft
            backlog = raft.log_size.bytes_between(
                raft.state_machine.durable_index, raft.tail.last.index
            )
            assert backlog <= MAX_BACKLOG_BYTES + _STEP_BYTES, "the leader took too many puts"
    slow.runners[Local.MACHINE].slow_us = 0
    while not have_applied_all(world):
        assert execute_op(world, door, ("renew", 7)).result == 2_000, "the lease was not renewed"
        world.run(300 * MS)
        assert world.now_us < 60 * SECOND, "the slow member does not catch up"
    assert world.get(slow.name, b"held").item
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1
    assert {node.raft.term for node in world.nodes.values()} == {term}
    world.run(2 * SECOND)
    assert world.put(door, b"k", b"v").ok
    return codes


def slow_follower_has_bounded_memory(seed: int) -> None:
    assert "busy" not in overload(seed, at_leader=False, mib=48)


def slow_leader_refuses_puts(seed: int) -> None:
    # The slow state machine commits up to a few times meanwhile, which shortens the backlog.
    codes = overload(seed, at_leader=True, mib=(MAX_BACKLOG_BYTES // MIB) + 40)
    assert "busy" in codes, "the leader took every put"
    assert codes.index("busy") >= (MAX_BACKLOG_BYTES - _STEP_BYTES) // MIB


@pytest.mark.parametrize("seed", seeds(1))
def test_a_follower_with_a_slow_state_machine_has_bounded_memory(seed: int) -> None:
    slow_follower_has_bounded_memory(seed)


@pytest.mark.parametrize("seed", seeds(1))
def test_a_leader_with_a_slow_state_machine_refuses_puts_and_takes_renewals(seed: int) -> None:
    slow_leader_refuses_puts(seed)


def test_a_leader_whose_state_db_hangs_lets_another_member_lead() -> None:
    world = World(1, traced=False)
    leader = world.serve()
    follower = pick_follower(world)
    world.message_filter = lambda name, _actor, msg: name != leader or type(msg) is not Apply
    assert world.put(follower, b"k", b"v").ok
    world.run(9 * world.timing.stall_us)
    assert world.leader() == leader
    world.run(2 * world.timing.stall_us)
    assert world.leader() not in (None, leader)


_FLOODS: tuple[tuple[RawOp, ...], ...] = (
    (("members",),),
    (("get", b"held"),),
    (("put", b"k", b"v"),),
    (("put", b"k", b"v"),) * 1_024,
    (("put", b"k", bytes(200 * KIB)),),
    (("copy", b"a", b"b"),) * 100,
    ((),) * 1_024,
    (("status",),) * 100,
)


def lease_survives_request_flood(seed: int) -> None:
    """Clients ask a slow gateway for more than it can do, also on the connection that renews."""
    dice = Random(seed)
    world = World(seed, traced=False)
    leader = world.serve()
    door = dice.choice((leader, pick_follower(world)))
    assert execute_op(world, door, txn(("grant", 7, 2_000), leased_put(b"held", 7))).ok
    gateway = world.nodes[door].runners[Local.GATEWAY]
    gateway.slow_us = dice.randint(50, 150) * MS
    clients = [b"client", *[b"%d" % number for number in range(dice.randint(1, 40))]]
    world.connections |= dict.fromkeys(clients[1:], lambda _frame: None)
    for _ in range(8):
        for client in clients:
            ops = _FLOODS[0] if client == b"client" else dice.choice(_FLOODS)
            msg = FromClient(client, "insecure", pack_message(2**40, ops, ttl_ms=60_000))
            for _ in range(3_000 if client == b"client" else 10):
                world.deliver(door, Local.GATEWAY, msg)
        assert execute_op(world, door, ("renew", 7)).result == 2_000, "the lease was not renewed"
        world.run(500 * MS)
    assert gateway.actor.deadline == 0, "the flood has ended too early"
    assert world.get(min(set(world.names) - {door}), b"held").item


@pytest.mark.parametrize("seed", seeds(2))
def test_a_flood_ends_no_lease(seed: int) -> None:
    lease_survives_request_flood(seed)


def renewals_respect_principal_limit(seed: int) -> None:
    """One user sends batches of renewals of any size, each on a new connection."""
    dice = Random(seed)
    front = GatewayHarness(secure=True)
    front.present("anna", "writer", "a")
    for number in range(100):
        front.send(*[("renew", 7)] * dice.randint(1, 1_024), user="a", client=b"%d" % number)
    held = front.gateway.status()["in_flight"]
    assert held <= 1.5 * MAX_REQUESTS_PER_PRINCIPAL, (
        "renewals exceed their user's share and reserve"
    )


@pytest.mark.parametrize("seed", seeds(1))
def test_renewals_leave_room_for_others(seed: int) -> None:
    renewals_respect_principal_limit(seed)

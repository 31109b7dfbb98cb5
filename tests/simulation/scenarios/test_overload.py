"""Tests that overload keeps the log and memory within their limits, and expires no lease."""

from random import Random

import pytest

from dkv._limits import KIB, MIB, MS, SECOND, RequestLimits
from dkv._protocol.frames import pack_message
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.limits import MAX_REQUESTS_PER_PRINCIPAL
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.entries import WINDOW_BYTES, entry_bytes
from dkv_actors.core.messages.messages import Apply, FromClient
from dkv_actors.core.raft.settings import MAX_BACKLOG_BYTES, RETENTION
from dkv_actors.core.timing import STALL_US
from dkv_actors.log.log import MAX_FETCH_BYTES
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.protocol.requests import execute_op, leased_put, pick_follower, txn
from tests.support.seeds import seeds
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import Node, World

# A limit may be exceeded by one entry plus data that has not been counted yet.
_SLACK_BYTES = 3 * MIB


def log_bytes(node: Node) -> int:
    return sum(map(entry_bytes, node.disk.entries.values()))


def have_applied_all(world: World) -> bool:
    nodes = [world.nodes[name] for name in world.running()]
    last = max(node.raft.log.last.index for node in nodes)
    return all(node.state.applied_index == last for node in nodes)


def log_obeys_its_limit(seed: int) -> None:
    """Write entries of random sizes, with a member down for odd seeds, and check the log size."""
    rng = Random(seed)
    limit = rng.randint(1, 3) * MIB
    world = World(seed, retention=RETENTION._replace(bytes=limit), traced=False)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    offline_node = pick_follower(world)
    if seed % 2:
        world.crash(offline_node)
    written_bytes = 0
    while written_bytes < 3 * limit:
        size = rng.choice((10, 50 * KIB, 300 * KIB, MIB))
        assert world.put(leader, b"k", bytes(size)).ok
        written_bytes += size
    if rng.random() < 0.5:
        world.restart(leader)
    for _ in range(2):
        world.run(5 * SECOND)
        for name in world.running():
            size_on_disk = log_bytes(world.nodes[name])
            assert size_on_disk <= limit, (
                f"the log of {name} has {size_on_disk} bytes, and its limit is {limit}"
            )
        world.restart(offline_node)
    world.run_until(lambda: have_applied_all(world))


@pytest.mark.parametrize("seed", seeds(2))
def test_log_obeys_its_limit_in_bytes(seed: int) -> None:
    log_obeys_its_limit(seed)


def test_restart_with_lower_limit_trims_idle_log() -> None:
    world = World(1, traced=False)
    leader = world.serve()
    follower = world.nodes[pick_follower(world)]
    for _ in range(3):
        assert world.put(leader, b"k", bytes(MIB)).ok
    world.run(5 * SECOND)
    follower.spec = update_spec(follower.spec, retention=RETENTION._replace(bytes=2 * MIB))
    world.restart(follower.name)
    world.run(SECOND)
    assert log_bytes(follower) <= 2 * MIB


def test_member_catches_up_with_entries_that_are_larger_than_fetch() -> None:
    # MAX_FETCH_BYTES limits one read of entries from the log on disk.
    limits = RequestLimits(value_bytes_max=MAX_FETCH_BYTES)
    world = World(1, request_limits=limits, traced=False)
    leader = world.serve()
    offline_node = pick_follower(world)
    world.crash(offline_node)
    for size in (1, MAX_FETCH_BYTES, 1, 1):
        assert world.put(leader, b"k", bytes(size)).ok
    world.run(SECOND)
    for name in world.names:  # Now the entries are only on disk.
        world.restart(name)
        # A slow log actor keeps the test short if a bug causes an endless fetch loop.
        world.nodes[name].runners[Local.LOG].slow_us = 20 * MS
    world.run_until(lambda: have_applied_all(world), 3 * SECOND)


def entries_in_memory(node: Node) -> int:
    """Return the bytes of the entries that consensus and the state machine hold."""
    machine = node.runners[Local.STATE_MACHINE]
    entries = [
        *node.raft.log._entries.values(),
        *(item.entry for item in machine.actor._entries.waiting),
    ]
    entries += [entry for msg in machine.mailbox if isinstance(msg, Apply) for entry in msg.entries]
    return sum({entry.index: entry_bytes(entry) for entry in entries}.values())


def overload(seed: int, *, at_leader: bool, mib: int) -> list[str]:
    """Write while one state machine is slow, and return the status code of each put.

    A lease is renewed throughout and for two more TTLs. Then the state machine recovers.

    Args:
        seed: The simulation's seed.
        at_leader: Whether the slow node is the leader or a follower.
        mib: The number of 1 MiB puts.
    """
    rng = Random(seed)
    world = World(seed, traced=False)
    # A slow sync of the endpoint's state.db would hold up a response, and thereby the next renewal.
    world.slow_commit_us = 50 * MS
    leader = world.serve()
    endpoint = pick_follower(world)
    slow_node = world.nodes[leader if at_leader else (set(world.names) - {leader, endpoint}).pop()]
    term = slow_node.raft.term
    assert execute_op(world, endpoint, txn(("lease_grant", 7, 2_000), leased_put(b"held", 7))).ok
    slow_node.runners[Local.STATE_MACHINE].slow_us = rng.randint(500, 3_000) * MS
    codes = []
    for step in range(mib + 40):
        # The put's condition fails, so the value is stored only in the log.
        if step < mib:
            put = operation("put", key=b"k", value=bytes(MIB), expected=1)
            codes.append(execute_op(world, endpoint, put).code)
        world.run(10 * MS if step < mib else 100 * MS)
        if step % 8 == 0:
            assert execute_op(world, endpoint, ("lease_renew", 7)).result == 2_000, (
                "the lease was not renewed"
            )
        memory_bytes = entries_in_memory(slow_node)
        # WINDOW_BYTES limits the entries that are in flight or cached in memory.
        bound = 2 * WINDOW_BYTES + 2 * _SLACK_BYTES
        assert memory_bytes <= bound, f"{memory_bytes // MIB} MiB of entries are in memory"
        if at_leader:
            raft = slow_node.raft
            backlog = raft.log_size.bytes_between(
                raft.state_machine.durable_index, raft.log.last.index
            )
            assert backlog <= MAX_BACKLOG_BYTES + _SLACK_BYTES, "the leader accepted too many puts"
    slow_node.runners[Local.STATE_MACHINE].slow_us = 0
    while not have_applied_all(world):
        assert execute_op(world, endpoint, ("lease_renew", 7)).result == 2_000, (
            "the lease was not renewed"
        )
        world.run(300 * MS)
        assert world.now_us < 60 * SECOND, "the slow member does not catch up"
    assert world.get(slow_node.name, b"held").item
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1
    assert {node.raft.term for node in world.nodes.values()} == {term}
    world.run(2 * SECOND)
    assert world.put(endpoint, b"k", b"v").ok
    return codes


def slow_follower_has_bounded_memory(seed: int) -> None:
    assert "busy" not in overload(seed, at_leader=False, mib=48)


def slow_leader_refuses_puts(seed: int) -> None:
    # The leader rejects puts once its state on disk lags its log by `MAX_BACKLOG_BYTES`. The slow
    # state machine still makes some progress, so write 40 MiB more than that.
    codes = overload(seed, at_leader=True, mib=(MAX_BACKLOG_BYTES // MIB) + 40)
    assert "busy" in codes, "the leader accepted every put"
    assert codes.index("busy") >= (MAX_BACKLOG_BYTES - _SLACK_BYTES) // MIB


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_follower_with_slow_state_machine_has_bounded_memory(seed: int) -> None:
    slow_follower_has_bounded_memory(seed)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_leader_with_slow_state_machine_rejects_puts_but_accepts_renewals(seed: int) -> None:
    slow_leader_refuses_puts(seed)


@pytest.mark.ci
def test_leader_with_hung_state_machine_is_replaced() -> None:
    world = World(1, traced=False)
    leader = world.serve()
    follower = pick_follower(world)
    world.message_filter = lambda name, _actor, msg: name != leader or type(msg) is not Apply
    assert world.put(follower, b"k", b"v").ok
    # `STALL_US` is the timeout for a hanging disk write. A leader that applies no entries hands
    # over after ten times that long.
    world.run(9 * STALL_US)
    assert world.leader() == leader
    world.run(2 * STALL_US)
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
    """Flood a slow gateway with requests, including on the connection that renews a lease."""
    rng = Random(seed)
    world = World(seed, traced=False)
    world.slow_commit_us = 50 * MS  # By default, a single sync may take the lease's whole TTL.
    leader = world.serve()
    endpoint = rng.choice((leader, pick_follower(world)))
    assert execute_op(world, endpoint, txn(("lease_grant", 7, 2_000), leased_put(b"held", 7))).ok
    gateway = world.nodes[endpoint].runners[Local.GATEWAY]
    gateway.slow_us = rng.randint(50, 150) * MS
    clients = [b"client", *[b"%d" % number for number in range(rng.randint(1, 40))]]
    world.connections |= dict.fromkeys(clients[1:], lambda _frame: None)
    for _ in range(8):
        for client in clients:
            ops = _FLOODS[0] if client == b"client" else rng.choice(_FLOODS)
            msg = FromClient(client, "insecure", pack_message(2**40, ops, ttl_ms=60_000))
            for _ in range(3_000 if client == b"client" else 10):
                world.deliver(endpoint, Local.GATEWAY, msg)
        assert execute_op(world, endpoint, ("lease_renew", 7)).result == 2_000, (
            "the lease was not renewed"
        )
        world.run(500 * MS)
    # A deadline of 0 means that the gateway still has queued work.
    assert gateway.actor.deadline == 0, "the flood has ended too early"
    assert world.get(min(set(world.names) - {endpoint}), b"held").item


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
def test_lease_survives_request_flood(seed: int) -> None:
    lease_survives_request_flood(seed)


def renewals_respect_principal_limit(seed: int) -> None:
    """One user sends batches of renewals of any size, each on a new connection."""
    rng = Random(seed)
    harness = GatewayHarness(secure=True)
    harness.authenticate("anna", "writer", "a")
    for number in range(100):
        harness.send(*[("lease_renew", 7)] * rng.randint(1, 1_024), user="a", client=b"%d" % number)
    in_flight = harness.gateway.status().in_flight
    # Renewals may use a reserve of half the principal's normal limit.
    assert in_flight <= 1.5 * MAX_REQUESTS_PER_PRINCIPAL, (
        "renewals exceed their user's share and reserve"
    )


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_renewals_respect_principal_limit(seed: int) -> None:
    renewals_respect_principal_limit(seed)

"""A write of more keys than fit into a revision is atomic, and does not disturb other clients."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from dkv.client import Do
from dkv.limits import MAX_SUB_REVISIONS, MS, SECOND
from dkv.messages.address import STATE_MACHINE
from dkv.packing import pack
from dkv.recipes import AsyncCache
from tests.simulation.scenarios.backups import restore_node, take_backup
from tests.support.requests import leased_put
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


def _fill(app: ClientProcess, count: int) -> None:
    for start in range(0, count, 128):
        app.run(app.kv.txn(then=[Do.put(f"k/{n}", "") for n in range(start, start + 128)]))


def check_leases_outlive_slow_delete(seed: int) -> None:
    """Stretch a delete to several TTLs of a lease that is renewed, and of one that is not."""
    world = World(seed, names=("n1",))
    node = world.nodes[world.serve()]
    app = ClientProcess(world, "app")
    app.kv.timeout = 60
    _fill(app, 4 * MAX_SUB_REVISIONS)
    world.run(4 * SECOND)  # A new leader expires nothing at first.
    held = app.run(app.kv.lease(ttl=3).__aenter__())
    app.run(app.kv.txn(then=[Do.grant(7, 3)]))
    node.runners[STATE_MACHINE].slow_us = 200 * MS
    started_us = world.now_us
    app.run(app.kv.txn(then=[Do.delete_prefix("k/")]))
    assert world.now_us - started_us > 5 * SECOND
    node.runners[STATE_MACHINE].slow_us = 0
    assert not held.lost.is_set()
    # The holder of this lease may have been waiting for its own delete.
    assert app.run(app.kv.renew(7))
    world.run(8 * SECOND)
    assert list(node.state.leases.by_id) == [held.id]
    app.kill()


def check_nobody_sees_a_part(seed: int) -> None:
    """Crash the leader in the middle of a delete, while a cache and a reader look on."""
    world = World(seed)
    leader = world.nodes[world.serve()]
    app = ClientProcess(world, "app")
    count = MAX_SUB_REVISIONS + 1_024
    _fill(app, count)
    sizes = set()
    cache = AsyncCache(app.kv, "k/", on_change=lambda _change: sizes.add(len(cache)))
    app.run(cache.__aenter__())
    deletion = app.start(app.kv.txn(then=[Do.delete_prefix("k/")]))
    world.run_until(lambda: 0 < leader.state.keys.live.count(b"", None) < count)
    world.restart(leader.name)
    while not deletion.done() or len(cache):
        sizes.add(app.run(app.kv.page("k/", count_only=True)).count)
    world.run(2 * SECOND)
    assert sizes == {count, 0}
    assert list(deletion.result().results) == [count]
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1
    app.kill()


@pytest.mark.ci
def test_leases_outlive_slow_delete() -> None:
    check_leases_outlive_slow_delete(1)


@pytest.mark.ci
def test_nobody_sees_a_part() -> None:
    check_nobody_sees_a_part(1)


@pytest.mark.ci
def test_repeated_slow_entries_do_not_prevent_expiry() -> None:
    world = World(1, names=("n1",))
    node = world.nodes[world.serve()]
    app = ClientProcess(world, "app")
    _fill(app, 2 * MAX_SUB_REVISIONS)
    app.run(app.kv.txn(then=[Do.grant(7, 3)]))
    node.runners[STATE_MACHINE].slow_us = 100 * MS
    scan = pack(([("version", "=", 1, b"k/", b"k0")], [("delete", b"missing")], ()))
    end_us = world.now_us + 45 * SECOND
    while world.now_us < end_us:
        app.run(app.kv.request("txn", body=scan, timeout=60))
    assert not node.state.leases.by_id
    app.kill()


def test_slow_cache_publishes_while_writers_are_ahead() -> None:
    world = World(1, names=("n1",))
    world.serve()
    app = ClientProcess(world, "app")
    cache = AsyncCache(app.kv, "k/", stale_after=600)
    app.run(cache.__aenter__())
    decode_events = cache._decode_events

    async def decode_slowly(*args: Any) -> None:
        await asyncio.sleep(0.5)
        await decode_events(*args)

    revisions = set()
    with patch.object(cache, "_decode_events", decode_slowly):
        for _ in range(60):
            app.run(app.kv.put("k/a", bytes(400_000)))
            world.run(50 * MS)
            revisions.add(cache.revision)
    assert len(revisions) > 4
    app.kill()


@pytest.mark.ci
def test_backup_keeps_large_lease_with_63_bit_id_and_roles() -> None:
    lease = 2**63 - 1
    keys = tuple(b"k/%04d" % number for number in range(5_000))
    original = World(1, ["n1"])
    original.serve()
    original.call_many(
        "n1",
        ("access_user_add", "bob"),
        ("access_role_add", "app"),
        ("access_role_grant", "app", b"k/", b"k0", True),
        ("access_assign", "bob", "app"),
    )
    original.call_many("n1", ("grant", lease, 60_000))
    for start in range(0, len(keys), 500):
        original.call_many("n1", *[leased_put(key, lease) for key in keys[start : start + 500]])
    access = original.nodes["n1"].state.access
    assert "app" in access.user_roles["bob"]

    world = World(2, ["n1"])
    restore_node(world, "n1", take_backup(original, lambda _: "n1"))
    state = world.nodes[world.serve()].state
    assert (state.access.roles, state.access.user_roles) == (access.roles, access.user_roles)
    assert state.leased_keys.keys(lease) == keys
    assert world.call("n1", "renew", lease=lease).result == 60_000
    assert world.call("n1", "revoke", lease=lease).result == len(keys)
    assert not list(state.keys.live)

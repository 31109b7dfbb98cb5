"""Deletes that exceed one log entry finish in several, and fail no other write."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from dkv._limits import MS, SECOND
from dkv.recipes import AsyncCache
from tests.support.protocol.requests import (
    execute_writes,
    leased_put,
    pick_follower,
    session_header,
)
from tests.support.simulator.backups import restore_node, take_backup
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


def _grant_leases_that_fill_an_entry(world: World, node: str, count: int) -> None:
    """Grant leases 1 to `count`. Each has 130 long keys, so no two can end in the same entry."""
    for lease in range(1, count + 1):
        keys = [(b"%d/%d" % (lease, number)).ljust(4_096) for number in range(130)]
        puts = [leased_put(key, lease) for key in keys]
        execute_writes(world, node, [("lease_grant", lease, 600_000), *puts])


def check_deferred_writes_execute_once(seed: int) -> None:
    """Interleave increments with revocations that need an entry each, with and without session."""
    world = World(seed, names=("n1",))
    node = world.serve()
    _grant_leases_that_fill_an_entry(world, node, 5)
    session, _ttl_ms = world.call(node, "open_session").result
    add = "add", b"counter"
    ops = (
        add,
        ("lease_revoke", 9),
        ("lease_revoke", 1),
        add,
        ("lease_revoke", 2),
        add,
        ("lease_revoke", 3),
        add,
    )
    for _attempt in range(2):
        outcomes = world.call_many(node, *ops, **session_header(session))
        assert [outcome.result for outcome in outcomes] == [1, None, 130, 2, 130, 3, 130, 4]
        assert [outcome.ok for outcome in outcomes] == [True, False, *[True] * 6]
    outcomes = world.call_many(node, add, ("lease_revoke", 4), ("delete_range", b"5", b"6"))
    assert [outcome.result for outcome in outcomes[:2]] == [5, 130]
    assert list(world.nodes[node].state.keys.live) == [b"counter"]


def test_deferred_writes_execute_once() -> None:
    check_deferred_writes_execute_once(1)


@pytest.mark.ci
def test_unfinished_request_continues_on_another_node() -> None:
    world = World(1)
    leader = world.nodes[world.serve()]
    follower = pick_follower(world)
    _grant_leases_that_fill_an_entry(world, leader.name, 3)
    header = session_header(world.call(follower, "open_session").result[0])
    ops = [("lease_revoke", lease) for lease in (1, 2, 3)]
    world.send(leader.name, *ops, **header)
    world.run_until(lambda: len(leader.state.leases.by_id) == 2)
    world.restart(leader.name)
    world.run(3 * SECOND)
    assert 3 in world.nodes[follower].state.leases.by_id
    assert [outcome.result for outcome in world.call_many(follower, *ops, **header)] == [130] * 3


@pytest.mark.ci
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
            revisions.add(cache.store_revision)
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
    original.call_many("n1", ("lease_grant", lease, 60_000))
    # A snapshot of etcd can contain such a lease, because etcd has no limit.
    with patch("dkv_actors.core.kv.txn.MAX_IMPLICIT_KEYS", len(keys)):
        for start in range(0, len(keys), 500):
            original.call_many("n1", *[leased_put(key, lease) for key in keys[start : start + 500]])
    access = original.nodes["n1"].state.access
    assert "app" in access.users["bob"].roles

    world = World(2, ["n1"])
    restore_node(world, "n1", take_backup(original, lambda _: "n1"))
    state = world.nodes[world.serve()].state
    assert (state.access.roles, state.access.users) == (access.roles, access.users)
    assert state.leased_keys.keys(lease) == keys
    assert world.call("n1", "lease_renew", lease=lease).result == 60_000
    assert world.call("n1", "lease_revoke", lease=lease).result == len(keys)
    assert world.call("n1", "lease_renew", lease=lease).result == 0
    world.run_until(lambda: not state.leased_keys.count(lease))
    assert not list(state.keys.live)

"""A write of more keys than fit into a revision is atomic, and does not disturb other clients."""

import pytest

from dkv.client import Do
from dkv.limits import MAX_SUB_REVISIONS, MS, SECOND
from dkv.messages.address import STATE_MACHINE
from dkv.recipes import AsyncCache
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

pytestmark = pytest.mark.slow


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


def test_leases_outlive_slow_delete() -> None:
    check_leases_outlive_slow_delete(1)


def test_nobody_sees_a_part() -> None:
    check_nobody_sees_a_part(1)

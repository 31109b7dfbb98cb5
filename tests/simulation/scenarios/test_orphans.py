"""The repair that CHANGELOG.md gives for a cluster in which keys have outlived their lease.

In 0.3.0 a read could hide keys from the end of their lease, on the node that was asked.
"""

import io

import pytest

from dkv.cli.backup import quorum_loss
from dkv.cli.backup.file_format import BackupReader, examine
from dkv.limits import RETENTION, SECOND, ClusterLimits, LogRetention
from dkv.release import THIS, TXN_LEVEL, Release
from tests.harness.plans import changed
from tests.harness.world import World
from tests.simulation.scenarios.asking import do, keys_of, leased, poll, txn
from tests.simulation.scenarios.test_restored import restore, save
from tests.simulation.scenarios.test_snapshots import SHORT, installs

KEYS = (b"a", b"b", b"c", b"d", b"e")
WRITTEN = [b"w%02d" % number for number in range(40)]


def spoiled(retention: LogRetention = RETENTION, **kept: int) -> World:
    """Return a cluster at level 2 whose nodes have kept so many keys of the revoked lease 7. It has
    acknowledged writes since, and lease 8 still has its key."""
    world = World(1, limits=ClusterLimits(state_hash_entries=16), retention=retention)
    for name in world.names:
        world.install(name, Release(TXN_LEVEL, "0.3.0"))
    world.serve()
    world.invariants.distrusted.update(world.names)
    grants = ("grant", 7, 3_600_000), ("grant", 8, 3_600_000)
    assert do(world, "n1", txn(*grants, leased(b"live", 8), *[leased(k, 7) for k in KEYS])).ok
    world.run(SECOND)
    hidden = [(world.nodes[n].state.leased, k) for n, count in kept.items() for k in KEYS[:count]]
    for keys, key in hidden:
        keys.attach(key, 0)
    assert do(world, "n1", ("revoke", 7)).ok
    world.run(SECOND)
    for keys, key in hidden:
        keys.attach(key, 7)
    session = world.open_session("n1")
    for first, key in enumerate(WRITTEN, 1):
        assert world.put("n1", key, b"v", session=session, first=first, lowest=first).ok
    world.run(4 * SECOND)
    return world


def orphans(world: World, node: str) -> tuple[bytes, ...]:
    return examine(BackupReader(io.BytesIO(save(world, lambda _: node)), "f")).orphans


def upgrade(world: World) -> None:
    for name in world.names:
        if name in world.running():
            world.stop(name)
            world.reinstall(name, THIS)
            world.run_until(world.is_serving)
        world.install(name, THIS)


def replace(world: World, name: str) -> None:
    assert isinstance(world.manage("n1", "member_replace", name=name), dict)
    world.newcomer(name)
    world.start(name)
    world.come(name, "n1")
    world.run(5 * SECOND)


def recover(world: World) -> None:
    """Make a new cluster from the state of n1, as `dkv recover` and `dkv restore` do."""
    file = io.BytesIO()
    quorum_loss.save(world.nodes["n1"].state, file, 1)
    for name in world.names:
        restore(world, name, file.getvalue())
        world.nodes[name].plan = changed(world.nodes[name].plan, joining=False)
    world.new_era()
    world.serve()


def check_repaired(world: World, *more: bytes) -> None:
    world.run_until(lambda: world.levels() == {THIS.level} and len(world.voters()) == 3)
    for _ in range(20):  # until the replicas are compared
        assert world.put("n1", WRITTEN[0], b"v").ok
    world.run(SECOND)
    assert len({world.nodes[name].state.state_hash for name in world.running()}) == 1
    for name in world.names:
        assert [item[0] for item in world.call(name, "list").result[0]] == [
            *more,
            b"live",
            *WRITTEN,
        ]
        assert orphans(world, name) == ()


def test_the_upgrade_deletes_the_orphans_that_all_nodes_have_unless_they_were_put_again() -> None:
    world = spoiled(n1=4, n2=4, n3=4)
    assert orphans(world, "n2") == KEYS[:4]
    assert world.put("n1", b"a", b"wanted").ok
    assert do(world, "n2", ("delete", b"b")).ok
    assert do(
        world, "n3", txn(("put", b"c", b"1", None, None, True), ("copy", b"d", b"f", True))
    ).ok
    revision = world.get("n1", b"a").revision
    upgrade(world)
    check_repaired(world, b"a")
    told = world.reply(poll(world, "n3", revision=revision + 1, only="deletes"))
    assert keys_of(told) == [b"c", b"f"]
    assert not world.endings


@pytest.mark.parametrize("kept", [{"n3": 2}, {"n1": 2, "n2": 2}], ids=["spoiled", "sound"])
def test_the_node_that_has_ended_is_replaced(kept: dict[str, int]) -> None:
    world = spoiled(SHORT, **kept)
    assert world.endings == [("n3", "diverged")]
    upgrade(world)
    replace(world, "n3")
    assert installs(world, "n3")
    check_repaired(world)


def test_a_new_cluster_is_made_if_the_new_member_computes_the_sound_state_from_the_log() -> None:
    world = spoiled(n1=2, n2=2)
    upgrade(world)
    replace(world, "n3")
    assert world.endings == [("n3", "diverged")] * 2
    recover(world)
    check_repaired(world)


def test_a_new_cluster_is_made_if_no_majority_agrees() -> None:
    world = spoiled(n1=1, n2=2)
    upgrade(world)
    world.run(2 * SECOND)
    assert all(member["differs"] for member in world.manage("n1", "member_list")["members"])
    recover(world)
    check_repaired(world)

"""Compaction: history ends everywhere at the same entry, and each node deletes it at its own
pace."""

from typing import Any

import pytest

from dkv.errors import Code
from dkv.kv.retention import RetentionPolicy
from dkv.limits import MS, SECOND
from tests.simulation.scenarios.helpers import is_purged
from tests.support.seeds import seeds
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import World

KEYS = [b"k%02d" % n for n in range(12)]


def under(policy: RetentionPolicy, seed: int) -> World:
    world = World(seed)
    for node in world.nodes.values():
        node.plan = update_plan(node.plan, policy=policy)
    return world


def churn(world: World, node: str, rounds: int, dead: int = 3) -> None:
    """Put every key `rounds` times. Each round ends by deleting the last `dead` keys."""
    for number in range(rounds):
        asked = [world.submit(node, "put", key=key, value=b"%d" % number) for key in KEYS]
        assert all(world.wait_for_outcome(x).ok for x in asked)
        asked = [world.submit(node, "delete", key=key) for key in KEYS[-dead:]]
        assert all(world.wait_for_outcome(x).ok for x in asked)


def kept(world: World, name: str) -> int:
    return len(world.nodes[name].disk.versions)


@pytest.mark.parametrize("seed", seeds(4))
def test_all_nodes_delete_the_same_versions_each_at_its_own_pace(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    churn(world, leader, 6)
    before = world.call(leader, "list").result[0]
    away = next(n for n in world.names if n != leader)
    world.crash(away)
    assert world.call(leader, "compact").ok
    churn(world, leader, 2)
    world.run_until(lambda: is_purged(world))
    world.start(away)
    assert world.call(leader, "compact").ok
    world.run_until(lambda: is_purged(world))
    assert {kept(world, name) for name in world.names} == {len(KEYS) - 3 + 1}  # the last tombstone
    assert [i[0] for i in world.call(away, "list").result[0]] == [i[0] for i in before]
    index = world.nodes[away].state.applied_index
    answers = [world.call(name, "hash", index=index).result for name in world.names]
    assert answers == [answers[0]] * 3


@pytest.mark.parametrize("seed", seeds(4))
def test_a_list_overtaken_by_a_compaction_ends_with_compacted(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    churn(world, leader, 3)
    first = world.call(leader, "list", limit=4)
    whole = [i[0] for i in world.call(leader, "list").result[0]]
    churn(world, leader, 1)
    second = world.call(leader, "list", limit=4, token=first.result[2])
    assert world.call(leader, "compact", revision=first.revision).ok  # the list's own stays
    world.run_until(lambda: is_purged(world))
    third = world.call(leader, "list", limit=4, token=second.result[2])
    pages = (first, second, third)
    assert [i[0] for page in pages for i in page.result[0]] == whole
    assert world.call(leader, "compact", revision=first.revision + 1).ok
    for name in world.names:
        ended = world.call(name, "list", limit=4, token=second.result[2])
        assert (ended.code, ended.applied) == ("compacted", "no")


@pytest.mark.parametrize("seed", seeds(6))
def test_a_crash_during_deletion_revives_no_key(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    churn(world, leader, 8, dead=6)
    whole = world.call(leader, "list").result[0]
    assert world.call(leader, "compact").ok
    for _ in range(6):
        world.run(world.rng.randint(1, 900) * MS)
        world.restart(world.rng.choice(world.names))
        world.run_until(lambda: world.is_serving(*world.names))
    for name in world.names:
        assert world.call(name, "list").result[0] == whole
    world.run_until(lambda: is_purged(world))
    assert {kept(world, name) for name in world.names} == {len(KEYS) - 6 + 1}  # the last tombstone
    for name in world.names:
        world.restart(name)
    world.run_until(lambda: world.is_serving(*world.names))
    assert world.call(world.names[0], "list").result[0] == whole


def test_the_leader_compacts_by_itself_as_its_policy_says() -> None:
    world = under(RetentionPolicy(50, 0), seed=3)
    leader = world.serve()
    churn(world, leader, 30)
    world.run_until(lambda: world.nodes[leader].state.compacted_revision > 0)
    world.run(3 * SECOND)
    state = world.nodes[leader].state
    assert 50 <= state.revision - state.compacted_revision <= 55 + len(KEYS)
    assert len({world.nodes[n].state.compacted_revision for n in world.names}) == 1
    world.run_until(lambda: is_purged(world))
    assert kept(world, leader) < 50 + 2 * len(KEYS)


def test_history_younger_than_the_policys_age_stays() -> None:
    world = under(RetentionPolicy(10, 60_000), seed=4)
    leader = world.serve()
    assert world.call(leader, "open_session").ok  # with a session, cluster time passes when idle
    churn(world, leader, 20)
    world.run(30 * SECOND)
    churn(world, leader, 1)
    assert world.nodes[leader].state.compacted_revision == 0
    young = world.nodes[leader].state.revision
    world.run(60 * SECOND)
    for _ in range(6):
        world.run(5 * SECOND)
        churn(world, leader, 1)
    world.run(3 * SECOND)
    assert world.nodes[leader].state.compacted_revision > 0
    assert world.nodes[leader].state.compacted_revision >= young - len(KEYS) - 3


def big(world: World, node: str, number: int) -> Any:
    return world.put(node, b"big%d" % number, bytes(2_000))


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_puts_at_the_quota_are_refused_until_there_is_room(through: str, seed: int) -> None:
    """The quota counts what the leader's state.db has saved, however long it takes for that."""
    world = under(RetentionPolicy(100_000, 600_000, quota=15_000), seed)
    leader = world.serve()
    node = leader if through == "leader" else next(n for n in world.names if n != leader)
    raft = world.nodes[leader].raft
    written = 0
    while (reply := big(world, node, written)).ok and written < 10:
        written += 1
        world.run_until(lambda: raft.state_machine.durable_index >= raft.commit_index)
    assert (reply.code, reply.applied) == ("quota", "no")
    assert written == 8  # the eighth value crosses the quota
    facts = world.call(leader, "status").result["machine"]
    assert facts["quota_reached"] is True
    assert world.get(node, b"big0").ok
    deleted, _more = world.call(node, "delete_range", start=b"big", limit=2).result
    assert deleted == 2
    world.run_until(lambda: big(world, node, 99).ok)
    assert world.call(leader, "status").result["machine"]["quota_reached"] is False


def test_a_retried_compaction_has_the_same_result() -> None:
    world = World(seed=6)
    leader = world.serve()
    session = world.open_session(leader)
    churn(world, leader, 1)
    place = {"session": session, "first": 1, "lowest": 1}
    first = world.call(leader, "compact", place, keep=1)
    churn(world, leader, 1)
    again = world.call(leader, "compact", place, keep=1)
    assert again.result == first.result
    beyond = world.call(leader, "compact", revision=10_000)
    assert beyond.code == Code.FUTURE_REVISION.name.lower()


def test_space_usage_is_listed_by_name_prefix() -> None:
    world = World(seed=7)
    leader = world.serve()
    for key in (b"a/1", b"a/2", b"a/b/3", b"c/4", b"top"):
        assert world.put(leader, key, b"old").ok
        assert world.put(leader, key, b"value").ok
    assert world.call(leader, "delete", key=b"a/2").ok
    rows = world.call(leader, "space").result[0]
    assert rows == ((b"", 1, 8, 6), (b"a/", 2, 18, 31), (b"c/", 1, 8, 6))
    deeper = world.call(leader, "space", prefix=b"a/", depth=2).result[0]
    assert [row[0] for row in deeper] == [b"a/", b"a/b/"]
    assert world.call(leader, "compact").ok
    world.run_until(lambda: is_purged(world))
    rows = world.call(leader, "space").result[0]
    assert rows == ((b"", 1, 8, 0), (b"a/", 2, 18, 3), (b"c/", 1, 8, 0))

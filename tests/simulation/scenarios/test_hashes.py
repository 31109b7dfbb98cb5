"""Tests the `hash` operation, which returns a replica's state hash at a given log index."""

from tests.support.simulator.world import World


def test_all_nodes_return_hash_at_requested_index_after_later_writes() -> None:
    world = World(seed=11)
    leader = world.serve()
    for n in range(20):
        assert world.put(leader, b"k%d" % n, b"v").ok
    index, state_hash = world.call(leader, "hash").result
    for n in range(20):
        assert world.put(leader, b"k%d" % n, b"w").ok
    request_ids = [world.submit(node, "hash", index=index) for node in world.names]
    results = [world.wait_for_outcome(request_id).result for request_id in request_ids]
    assert results == [(index, state_hash)] * len(world.names)
    _index, latest_hash = world.call(leader, "hash").result
    assert latest_hash != state_hash


def test_lagging_node_catches_up_before_returning_hash() -> None:
    world = World(seed=12)
    leader = world.serve()
    offline_node = next(name for name in world.names if name != leader)
    world.crash(offline_node)
    for n in range(20):
        assert world.put(leader, b"k%d" % n, b"v").ok
    index, state_hash = world.call(leader, "hash").result
    world.restart(offline_node)
    world.run_until(lambda: world.is_serving(*world.names))
    assert world.call(offline_node, "hash", index=index).result == (index, state_hash)

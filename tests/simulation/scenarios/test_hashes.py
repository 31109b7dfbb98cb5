"""`hash` compares replicas online: all nodes answer for the entry that one of them named."""

from tests.support.simulator.world import World


def test_all_nodes_answer_for_the_named_entry_although_more_was_written() -> None:
    world = World(seed=11)
    leader = world.serve()
    for n in range(20):
        assert world.put(leader, b"k%d" % n, b"v").ok
    named = world.call(leader, "hash").result
    for n in range(20):
        assert world.put(leader, b"k%d" % n, b"w").ok
    asked = [world.submit(node, "hash", index=named[0]) for node in world.names]
    answers = [world.wait_for_outcome(request).result for request in asked]
    assert answers == [named] * len(world.names)
    assert world.call(leader, "hash").result[1] != named[1]


def test_a_lagging_node_catches_up_before_it_answers() -> None:
    world = World(seed=12)
    leader = world.serve()
    away = next(n for n in world.names if n != leader)
    world.crash(away)
    for n in range(20):
        assert world.put(leader, b"k%d" % n, b"v").ok
    named = world.call(leader, "hash").result
    world.restart(away)
    world.run_until(lambda: world.is_serving(*world.names))
    assert world.call(away, "hash", index=named[0]).result == named

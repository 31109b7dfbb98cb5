"""Rolling upgrades between two releases that differ in their code (`tests.support.next_release`):
no member ever applies what another member does not know.

`World` compares the states of all nodes after every entry.
"""

from random import Random

import pytest

from dkv.errors import ExitCode
from dkv.limits import MS, RETENTION, SECOND, ClusterLimits, LogRetention
from dkv.release import CURRENT_RELEASE
from tests.simulation.scenarios.helpers import PUT_NEW, SHORT_LOG, wait_for_upgrade
from tests.support.next_release import NEXT
from tests.support.outcome import Outcome
from tests.support.seeds import seeds
from tests.support.simulator.load_clients import LoadClient, stop_and_verify
from tests.support.simulator.world import World

DELETE_BEFORE = ("delete", b"old", None, 1)


class Pioneer:
    """A client that uses the additions of the next release all the time, through any node: alone,
    and in a session between operations that every release knows. So they also get into the log, by
    the one way that there is."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = Random(world.rng.getrandbits(64))
        self._session = self._sequence = 0
        self._is_stopped = False
        self.refused = self.refused_in_the_log = self.executed = 0
        self._turn()

    def _turn(self) -> None:
        if self._is_stopped:
            return
        world = self._world
        node = self._rng.choice(self._world.names)
        if not self._session:
            world.on_outcomes(world.submit(node, "open_session"), 1, self._opened)
        elif self._rng.random() < 0.5:
            op = self._rng.choice((PUT_NEW, DELETE_BEFORE))
            world.on_outcomes(world.send(node, op), 1, self._told_at_once)
        else:
            self._sequence += 4
            first = self._sequence
            ops = ("put", b"old", b"v"), PUT_NEW, DELETE_BEFORE, ("delete", b"new")
            number = world.send(node, *ops, session=self._session, first=first, lowest=first)
            world.on_outcomes(number, 4, self._told_in_the_log)
        world.after(self._rng.randint(5, 50) * MS, self._turn)

    def _opened(self, told: list[Outcome]) -> None:
        if told[0].ok:
            self._session = told[0].result[0]

    def _told_at_once(self, told: list[Outcome]) -> None:
        if self._is_known(told[0]):
            self.executed += 1
        elif told[0].code == "unsupported":
            self.refused += 1

    def _told_in_the_log(self, told: list[Outcome]) -> None:
        if not told[0].ok:
            return
        codes = {self._is_known(outcome) for outcome in told[1:3]}
        assert len(codes) == 1, told
        self.executed += codes == {True}
        self.refused_in_the_log += codes == {False}

    def _is_known(self, outcome: Outcome) -> bool:
        """Whether the cluster has executed it. Then no member may be of this release any more."""
        releases = {node.plan.settings.raft.release for node in self._world.nodes.values()}
        assert not outcome.ok or releases == {NEXT}, f"seed {self._world.seed}: {releases}"
        return outcome.ok

    def stop(self) -> None:
        self._is_stopped = True


@pytest.mark.parametrize("seed", seeds(10))
def test_additions_are_refused_until_the_last_old_node_is_upgraded(seed: int) -> None:
    """Nodes are upgraded one by one under load. Some are killed for it, some go back once more, and
    others restart meanwhile."""
    world = World(seed, limits=ClusterLimits(state_hash_entries=64))
    rng = Random(seed)
    world.serve()
    clients = [LoadClient(world, number) for number in range(3)]
    for client in clients:
        client.start()
    pioneer = Pioneer(world)
    order = rng.sample(world.names, len(world.names))
    steps = [(name, NEXT) for name in order]
    if rng.random() < 0.4:
        steps[1:1] = [(order[0], CURRENT_RELEASE), (order[0], NEXT)]
    for name, release in steps:
        assert world.feature_levels() == {CURRENT_RELEASE.level}
        world.run(rng.randint(50, 800) * MS)
        (world.crash if rng.random() < 0.5 else world.stop)(name)
        world.run(rng.randint(0, 800) * MS)
        world.install(name, release)
        world.start(name)
        if rng.random() < 0.4:
            world.run(rng.randint(0, 500) * MS)
            world.restart(rng.choice(world.names))
        world.run_until(world.is_serving)
    wait_for_upgrade(world)
    executed = pioneer.executed
    world.run(SECOND)
    pioneer.stop()
    assert pioneer.refused
    assert pioneer.refused_in_the_log
    assert pioneer.executed > executed
    for name in world.names:
        [done, again] = world.call_many(name, *[("put_new", name.encode(), b"v")] * 2)
        assert (done.ok, again.result) == (True, 0)
        assert world.call_many(name, ("delete", name.encode(), None, done.result))[0].result == 0
        assert world.call_many(name, ("delete", name.encode(), None, done.result + 1))[0].result
    stop_and_verify(world, clients)
    assert world.exits == []


def test_an_upgraded_cluster_may_restart() -> None:
    """Each state machine knows the level at the entry that its state ends with."""
    world = World(7)
    world.serve()
    for name in world.names:
        world.reinstall(name)
        world.run_until(world.is_serving)
    wait_for_upgrade(world)
    world.run(3 * SECOND)  # state.db has the entry that raised the level
    for name in world.names:
        world.restart(name)
    world.run_until(world.is_serving)
    assert all(world.call_many(n, ("put_new", n.encode(), b"v"))[0].ok for n in world.names)


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize("retention", [RETENTION, SHORT_LOG], ids=["its log goes on", "a snapshot"])
def test_an_old_node_that_comes_back_applies_nothing(seed: int, retention: LogRetention) -> None:
    """It was down since before the additions were used, and does not know the new level yet."""
    world = World(seed, retention=retention)
    leader = world.serve()
    back = next(name for name in world.names if name != leader)
    for name in (back, *(n for n in world.names if n != back)):
        world.reinstall(name)
        world.run_until(world.is_serving)
    world.run_until(lambda: NEXT.level in world.feature_levels())
    leader = world.leader() or ""
    back = next(name for name in world.names if name != leader)
    assert world.nodes[back].raft.config.feature_level == CURRENT_RELEASE.level
    world.crash(back)
    world.run(SECOND)
    for number in range(30):
        assert world.call_many(leader, ("put_new", b"%d" % number, b"v"))[0].ok
    world.run(2 * SECOND)
    disk = world.nodes[back].disk
    applied = disk.meta.applied_index
    last = max(disk.entries)
    world.reinstall(back, CURRENT_RELEASE)
    world.run_until(lambda: world.nodes[back].exit_error is not None)
    assert world.exits == [(back, ExitCode.NEWER_NEEDED.name.lower())]
    assert (disk.meta.applied_index, max(disk.entries)) == (applied, last)
    world.reinstall(back)
    wait_for_upgrade(world)

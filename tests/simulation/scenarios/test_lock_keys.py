"""Other clients write to the keys of a lock. Its contenders run the real library."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from dkv.client import Do, LeaseLost
from dkv.limits import MS, SECOND
from tests.simulation.mutants.profiles import LOCK_TAMPERING
from tests.simulation.random.runner import SeedRun
from tests.simulation.scenarios.backups import restore_node, take_backup
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


class Scene:
    """Anna leads the election "job", Ben waits, and Olga is an operator."""

    def __init__(self) -> None:
        self.world = world = World(seed=1, names=["n1"])
        world.serve()
        self.processes = [ClientProcess(world, name) for name in ("anna", "ben", "olga")]
        self.anna, self.ben, self.olga = self.processes
        self.first, self.second = (x.kv.election("job", ttl=600) for x in self.processes[:2])
        self.anna.run(self.first.campaign("anna"))
        self.waiting = self.ben.start(self.second.campaign("ben"))
        world.run(SECOND)
        self.item = self.olga.run(self.olga.kv.election("job").leader())
        self.held = self.first.held

    def do(self, *operations: Do) -> None:
        for each in operations:
            self.olga.run(self.olga.kv.txn(then=[each]))

    def holds(self, held: Any) -> bool:
        return bool(self.olga.run(self.olga.kv.txn([held])))

    def values(self) -> set[bytes]:
        return {item.value for item in self.olga.run(self.olga.kv.page("job/")).items}


@pytest.fixture
def scene() -> Iterator[Scene]:
    yield (scene := Scene())
    for process in scene.processes:
        process.kill()


@pytest.mark.parametrize("seed", seeds(3))
def test_whatever_is_written_one_fence_holds_a_loser_is_told_and_a_waiter_wakes(seed: int) -> None:
    assert SeedRun(LOCK_TAMPERING.plan(seed)).run().checked["locks"]


def test_a_put_without_the_lease_passes_the_lock_on_and_leaves_no_key(scene: Scene) -> None:
    scene.do(Do.put(scene.item.key, "corrected"))
    assert not scene.holds(scene.held)
    scene.world.run(100 * MS)
    with pytest.raises(LeaseLost, match="taken from its lease"):
        scene.first.check()
    assert scene.waiting.result() > scene.item.created
    assert scene.values() == {b"ben"}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_the_fence_of_a_paused_holder_does_not_come_back(scene: Scene, is_compacted: bool) -> None:
    key = scene.item.key
    lease = scene.item.lease
    scene.anna.partition()
    scene.do(Do.put(key, "x"))
    scene.ben.run(scene.waiting)
    scene.do(Do.put(key, "x", lease=lease), Do.put("later", ""), Do.put("later", ""))
    if is_compacted:
        scene.olga.run(scene.olga.kv.compact())
    assert (scene.holds(scene.held), scene.holds(scene.second.held)) == (False, True)
    scene.anna.heal()
    scene.anna.run(scene.first.lost.wait())
    scene.world.run(SECOND)
    assert (scene.holds(scene.held), scene.values()) == (False, {b"ben"})


def test_a_holder_outlasts_puts_that_keep_the_lease_and_its_own(scene: Scene) -> None:
    async def proclaim() -> None:
        await asyncio.gather(*[scene.first.proclaim(f"{number}") for number in range(5)])

    scene.do(*[Do.put(scene.item.key, "corrected", keep_lease=True)] * 5)
    scene.anna.run(proclaim())
    assert scene.holds(scene.held)
    scene.world.run(SECOND)
    assert (scene.first.token, scene.waiting.done()) == (scene.item.created, False)


def test_proclaims_that_are_under_way_fail_no_fenced_write(scene: Scene) -> None:
    async def work() -> Any:
        proclaims = [scene.first.proclaim(f"{number}") for number in range(3)]
        return await asyncio.gather(*proclaims, scene.anna.kv.txn([scene.held], [Do.put("x", "")]))

    assert scene.anna.run(work())[-1]
    assert scene.values() == {b"2", b"ben"}


def test_a_holder_that_proclaims_outlasts_a_compaction(scene: Scene) -> None:
    """Its watch begins too late, so it reads its key while it writes it."""

    async def proclaim() -> None:
        for number in range(20):
            await election.proclaim(f"{number}")

    for after_us in range(240 * MS, 252 * MS, 1_100):
        election = scene.anna.kv.election(f"other {after_us}", ttl=600)
        token = scene.anna.run(election.campaign("anna"))
        end_us = scene.world.now_us + after_us
        scene.do(*[Do.put("later", "")] * 3)
        scene.olga.run(scene.olga.kv.compact())
        scene.world.run(end_us - scene.world.now_us)
        for task in [scene.anna.start(proclaim()) for _ in range(2)]:
            scene.anna.run(task)
        assert election.token == token


def test_a_restore_that_undoes_proclaims_does_not_widen_the_fence(scene: Scene) -> None:
    world = scene.world
    key = scene.item.key
    lease = scene.item.lease
    backup = take_backup(world, lambda _part: "n1")
    for number in range(5):
        scene.anna.run(scene.first.proclaim(f"{number}"))
    world.wipe("n1")
    restore_node(world, "n1", backup)
    world.reset_history()
    world.serve()
    world.run(5 * SECOND)
    assert scene.first.token
    assert scene.holds(scene.held)
    scene.anna.partition()
    scene.do(Do.put(key, "x"))
    scene.ben.run(scene.waiting)
    scene.do(Do.put(key, "x", lease=lease))
    assert (scene.holds(scene.held), scene.holds(scene.second.held)) == (False, True)


def test_a_holder_is_told_when_a_restore_brings_its_predecessor_back(scene: Scene) -> None:
    world = scene.world
    backup = take_backup(world, lambda _part: "n1")
    scene.anna.run(scene.first.resign())
    scene.ben.run(scene.waiting)
    second_fence = scene.second.held
    world.wipe("n1")
    restore_node(world, "n1", backup)
    world.reset_history()
    world.serve()
    world.run(5 * SECOND)
    assert (scene.holds(scene.held), scene.holds(second_fence)) == (True, False)
    with pytest.raises(LeaseLost, match="older contender"):
        scene.second.check()


def test_other_keys_below_the_name_neither_contend_nor_change(scene: Scene) -> None:
    others = [Do.put(key, key, lease=7) for key in ("job/07", "job/8", "job/inner/7", "job/x")]
    scene.do(Do.grant(7, 600), *others, Do.put("job/0", "job/0"))
    scene.anna.run(scene.first.resign())
    scene.ben.run(scene.waiting)
    scene.ben.run(scene.second.resign())
    assert scene.anna.run(scene.first.campaign("again", timeout=0))
    assert len(scene.values()) == 6

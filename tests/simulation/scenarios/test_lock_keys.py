"""Tests locks and elections whose keys are modified by other clients, using the real client."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv.client import Do, LeaseLost
from dkv.recipes import AsyncSemaphore
from tests.support.seeds import seeds
from tests.support.simulator.backups import restore_node, take_backup
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.fault_profiles import LOCK_TAMPERING
from tests.support.simulator.randomized.runner import SeedRun
from tests.support.simulator.world import World


class Scenario:
    """Anna leads the election "job", Ben waits, and Olga is an operator."""

    def __init__(self) -> None:
        world = World(seed=1, names=["n1"])
        self.world = world
        world.serve()
        self.processes = [ClientProcess(world, name) for name in ("anna", "ben", "olga")]
        self.anna, self.ben, self.olga = self.processes
        self.annas_permit = self.anna.run(self.anna.kv.election("job", ttl=600).campaign("anna"))
        self.bens_campaign = self.ben.start(self.ben.kv.election("job", ttl=600).campaign("ben"))
        world.run(500 * MS)
        self.annas_item = self.olga.run(self.olga.kv.election("job").leader())
        self.annas_fence = self.annas_permit.held

    def execute(self, *operations: Do) -> None:
        """Execute each operation in its own transaction, as the operator."""
        for op in operations:
            self.olga.run(self.olga.kv.txn(then=[op]))

    def is_fence_valid(self, fence: Any) -> bool:
        return bool(self.olga.run(self.olga.kv.txn([fence])))

    def values(self) -> set[bytes]:
        return {item.value for item in self.olga.run(self.olga.kv.page("job/")).items}


@pytest.fixture
def scenario() -> Iterator[Scenario]:
    scenario = Scenario()
    yield scenario
    for process in scenario.processes:
        process.kill()


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_locks_stay_safe_and_live_under_random_writes_to_their_keys(seed: int) -> None:
    # Run the randomized simulation, and make sure that it has checked some lock acquisitions.
    assert SeedRun(LOCK_TAMPERING.plan(seed)).run().checked["locks"]


def test_put_without_lease_passes_lock_to_next_waiter(scenario: Scenario) -> None:
    scenario.execute(Do.put(scenario.annas_item.key, "corrected"))
    assert not scenario.is_fence_valid(scenario.annas_fence)
    scenario.world.run(100 * MS)
    with pytest.raises(LeaseLost, match="detached from the lease"):
        scenario.annas_permit.check()
    assert scenario.bens_campaign.result().token > scenario.annas_item.create_revision
    assert scenario.values() == {b"ben"}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_lost_fence_stays_invalid_when_key_is_reattached(
    scenario: Scenario, is_compacted: bool
) -> None:
    key = scenario.annas_item.key
    lease = scenario.annas_item.lease
    scenario.anna.partition()
    scenario.execute(Do.put(key, "x"))
    scenario.ben.run(scenario.bens_campaign)
    scenario.execute(Do.put(key, "x", lease=lease), Do.put("later", ""), Do.put("later", ""))
    if is_compacted:
        scenario.olga.run(scenario.olga.kv.compact(keep=0))
    assert scenario.is_fence_valid(scenario.annas_fence) is False
    assert scenario.is_fence_valid(scenario.bens_campaign.result().held) is True
    scenario.anna.heal()
    scenario.anna.run(scenario.annas_permit.lost.wait())
    scenario.world.run(SECOND)
    assert (scenario.is_fence_valid(scenario.annas_fence), scenario.values()) == (False, {b"ben"})


def test_lock_survives_proclaims_and_puts_that_keep_lease(scenario: Scenario) -> None:
    async def proclaim() -> None:
        await asyncio.gather(*[scenario.annas_permit.proclaim(f"{number}") for number in range(5)])

    scenario.execute(*[Do.put(scenario.annas_item.key, "corrected", ignore_lease=True)] * 5)
    scenario.anna.run(proclaim())
    assert scenario.is_fence_valid(scenario.annas_fence)
    scenario.world.run(SECOND)
    assert scenario.annas_permit.remaining
    assert scenario.bens_campaign.done() is False


def test_in_flight_proclaims_do_not_fail_fenced_write(scenario: Scenario) -> None:
    async def work() -> Any:
        proclaims = [scenario.annas_permit.proclaim(f"{number}") for number in range(3)]
        return await asyncio.gather(
            *proclaims, scenario.anna.kv.txn([scenario.annas_fence], [Do.put("x", "")])
        )

    assert scenario.anna.run(work())[-1]
    assert scenario.values() == {b"2", b"ben"}


@pytest.mark.ci
def test_proclaiming_leader_survives_compaction(scenario: Scenario) -> None:
    """The leader's watch starts at a compacted revision, so it rereads its key while writing it."""

    async def proclaim() -> None:
        for number in range(20):
            await permit.proclaim(f"{number}")

    for after_us in range(240 * MS, 252 * MS, 1_100):
        election = scenario.anna.kv.election(f"other {after_us}", ttl=600)
        permit = scenario.anna.run(election.campaign("anna"))
        end_us = scenario.world.now_us + after_us
        scenario.execute(*[Do.put("later", "")] * 3)
        scenario.olga.run(scenario.olga.kv.compact(keep=0))
        scenario.world.run(end_us - scenario.world.now_us)
        for task in [scenario.anna.start(proclaim()) for _ in range(2)]:
            scenario.anna.run(task)
        assert permit.remaining


def test_restore_that_undoes_proclaims_does_not_weaken_fence(scenario: Scenario) -> None:
    world = scenario.world
    key = scenario.annas_item.key
    lease = scenario.annas_item.lease
    backup = take_backup(world, lambda _part: "n1")
    for number in range(5):
        scenario.anna.run(scenario.annas_permit.proclaim(f"{number}"))
    world.wipe("n1")
    restore_node(world, "n1", backup)
    # The disks were replaced, so the simulator's invariant checks must forget the old log.
    world.reset_history()
    world.serve()
    world.run(5 * SECOND)
    assert scenario.annas_permit.remaining
    assert scenario.is_fence_valid(scenario.annas_fence)
    scenario.anna.partition()
    scenario.execute(Do.put(key, "x"))
    scenario.ben.run(scenario.bens_campaign)
    scenario.execute(Do.put(key, "x", lease=lease))
    assert scenario.is_fence_valid(scenario.annas_fence) is False
    assert scenario.is_fence_valid(scenario.bens_campaign.result().held) is True


@pytest.mark.parametrize("waited_ms", [0, 2_000], ids=["first poll", "later watch"])
def test_holder_loses_lock_when_restore_brings_back_predecessor(
    scenario: Scenario, waited_ms: int
) -> None:
    world = scenario.world
    world.run(waited_ms * MS)
    backup = take_backup(world, lambda _part: "n1")
    scenario.anna.run(scenario.annas_permit.release())
    scenario.ben.run(scenario.bens_campaign)
    bens_fence = scenario.bens_campaign.result().held
    world.wipe("n1")
    restore_node(world, "n1", backup)
    world.reset_history()
    world.serve()
    world.run(5 * SECOND)
    assert scenario.is_fence_valid(scenario.annas_fence) is True
    assert scenario.is_fence_valid(bens_fence) is False
    with pytest.raises(LeaseLost, match="earlier holder or waiter"):
        scenario.bens_campaign.result().check()


@pytest.mark.ci
def test_restore_takes_back_a_later_semaphore_permit(scenario: Scenario) -> None:
    world = scenario.world
    annas, bens, olgas = (AsyncSemaphore(each.kv, "s", 1, ttl=30) for each in scenario.processes)
    annas_permit = scenario.anna.run(annas.acquire())
    bens_turn = scenario.ben.start(bens.acquire())
    world.run(SECOND)
    olgas_turn = scenario.olga.start(olgas.acquire())
    world.run(SECOND)
    backup = take_backup(world, lambda _part: "n1")
    scenario.anna.run(annas_permit.release())
    world.run(SECOND)
    world.wipe("n1")
    restore_node(world, "n1", backup)
    world.reset_history()
    world.serve()
    world.run(5 * SECOND)
    assert bens_turn.result().lost.is_set()
    assert not scenario.is_fence_valid(bens_turn.result().held)
    # Anna's permit is back until it expires.
    assert not olgas_turn.done()
    world.run(35 * SECOND)
    assert olgas_turn.result().token > bens_turn.result().token


def test_unrelated_keys_under_lock_prefix_are_ignored(scenario: Scenario) -> None:
    others = [Do.put(key, key, lease=7) for key in ("job/07", "job/8", "job/inner/7", "job/x")]
    scenario.execute(Do.lease_grant(7, 600), *others, Do.put("job/0", "job/0"))
    scenario.anna.run(scenario.annas_permit.release())
    scenario.ben.run(scenario.bens_campaign)
    scenario.ben.run(scenario.bens_campaign.result().release())
    assert scenario.anna.run(scenario.anna.kv.election("job").campaign("again", timeout=0))
    assert len(scenario.values()) == 6

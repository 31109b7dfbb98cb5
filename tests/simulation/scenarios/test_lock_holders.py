"""Tests lock and lease holders that are suspended, blocked or partitioned.

A blocked process runs no code. A suspended process also has its event loop's clock stopped, as
during system sleep.
"""

import asyncio
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from dkv._errors import LeaseLost, Unavailable, Uncertain
from dkv._limits import MS, SECOND
from dkv.client import Do
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


class Scenario(NamedTuple):
    """A cluster and three client processes."""

    world: World
    anna: ClientProcess
    ben: ClientProcess
    carl: ClientProcess

    def queue(self) -> list[int]:
        """Return the fencing tokens of the contenders for the lock "job", oldest first."""
        return sorted(
            item.create_revision for item in self.carl.run(self.carl.kv.page("job/")).items
        )


@pytest.fixture(params=seeds(2))
def scenario(request: pytest.FixtureRequest) -> Iterator[Scenario]:
    world = World(request.param)
    world.serve()
    processes = [ClientProcess(world, name) for name in Scenario._fields[1:]]
    yield Scenario(world, *processes)
    for process in processes:
        process.kill()


@pytest.mark.ci
@pytest.mark.parametrize("lease_fate", ["expired", "revoked"])
def test_waiter_with_lost_lease_does_not_get_lock(scenario: Scenario, lease_fate: str) -> None:
    world, anna, ben, carl = scenario
    annas_permit = anna.run(anna.kv.lock("job").acquire())
    acquire_task = ben.start(
        ben.kv.lock("job", ttl=2 if lease_fate == "expired" else 600).acquire()
    )
    world.run(SECOND)
    (lease,) = ben.kv._driver.leases
    ben.loop.block(5 * SECOND)
    anna.run(annas_permit.release())  # Ben is blocked, so he sees the release only later.
    if lease_fate == "revoked":
        carl.run(carl.kv.lease_revoke(lease.id))
    carls_permit = carl.run(carl.kv.lock("job").acquire())
    world.run(6 * SECOND)
    assert not acquire_task.done()
    assert len(scenario.queue()) == 2  # Ben has queued again with a new lease.
    carl.run(carls_permit.release())
    assert ben.run(acquire_task).token > carls_permit.token


@pytest.mark.ci
def test_campaign_of_former_leader_waits_out_cluster_outage(scenario: Scenario) -> None:
    world, anna, ben, _carl = scenario
    election = anna.kv.election("job")
    permit = anna.run(election.campaign("anna"))
    for name in world.nodes:
        world.crash(name)
    anna.run(permit.lost.wait())
    campaign_task = anna.start(election.campaign("anna"))
    # A client that has never connected fails instead, because its address may be wrong.
    with pytest.raises(Unavailable):
        ben.run(ben.kv.election("job").campaign("ben"))
    world.run(60 * SECOND)
    for name in world.nodes:
        world.restart(name)
    world.run(30 * SECOND)
    assert anna.run(campaign_task).token > permit.token


def test_response_after_lease_expiry_does_not_grant_lock(
    scenario: Scenario,
) -> None:
    world, anna, ben, carl = scenario
    annas_permit = anna.run(anna.kv.lock("job").acquire())
    acquire_task = ben.start(ben.kv.lock("job", ttl=2).acquire())
    world.run(1_500 * MS)
    ben.engine.reply_us = 200 * MS
    anna.run(annas_permit.release())
    # The response that shows Ben first in the queue is now in flight.
    world.run(300 * MS)
    ben.loop.block(4 * SECOND)
    carl.run(carl.kv.lock("job").acquire())
    world.run(5 * SECOND)
    assert not acquire_task.done()


@pytest.mark.ci
@pytest.mark.parametrize("failure", ["timeout", "cancelled", "partitioned", "response lost"])
def test_failed_acquire_leaves_no_key_in_queue(scenario: Scenario, failure: str) -> None:
    world, anna, ben, _carl = scenario
    permit = anna.run(anna.kv.lock("job").acquire())
    ben.run(ben.kv.put("session", "opened"))
    ben.engine.can_receive = failure != "response lost"
    attempt = ben.start(ben.kv.lock("job", ttl=8).acquire(timeout=1))
    world.run(500 * MS)
    assert len(scenario.queue()) == 2
    if failure == "cancelled":
        attempt.cancel()
    elif failure != "timeout":
        ben.partition()
    world.run_until(attempt.done)
    assert attempt.cancelled() or attempt.result() is None
    if not ben.engine.can_send:
        # Ben could not delete his key, so it stays until his lease expires.
        assert len(scenario.queue()) == 2
        ben.heal()
        world.run(8 * SECOND)
    assert scenario.queue() == [permit.token]


def test_suspended_holder_detects_lost_lock_on_resume(scenario: Scenario) -> None:
    world, anna, ben, _carl = scenario
    loss_reports: list[Any] = []
    lock = anna.kv.lock("job", ttl=10, on_lost=loss_reports.append)
    permit = anna.run(lock.acquire())
    anna.partition()  # Anna can detect the loss only from her own clock.
    anna.loop.suspend(12 * SECOND)
    successor = ben.start(ben.kv.lock("job").acquire())
    world.run(12 * SECOND)
    assert successor.result().token > permit.token
    assert permit.remaining == 0
    with pytest.raises(LeaseLost):
        permit.check()
    # Event loop timers stand still during a suspension, so they alone would fire much later.
    world.run(1_100 * MS)
    assert loss_reports == [permit]
    anna.heal()
    assert not anna.run(anna.kv.txn([permit.held], [Do.put("result", "late")]))


def test_short_suspension_keeps_lock(scenario: Scenario) -> None:
    world, anna, _ben, _carl = scenario
    lock = anna.kv.lock("job", ttl=10)
    permit = anna.run(lock.acquire())
    # The loop's timers stand still for these 7 s. If the client simply slept for a third of the TTL
    # between renewals, it would renew after 10.3 s, when the lease has expired.
    anna.loop.suspend(7 * SECOND)
    world.run(12 * SECOND)
    assert scenario.queue() == [permit.token]
    assert permit.remaining


@pytest.mark.parametrize("blocked_ms", [4_700, 7_000])
def test_blocked_event_loop_loses_lease_and_reports_it(scenario: Scenario, blocked_ms: int) -> None:
    """After 4.7 s the cluster would still renew the lease, but the client considers it lost."""
    world, anna, ben, _carl = scenario
    loss_reports: list[Any] = []
    lease = anna.run(anna.kv.lease(5, on_lost=loss_reports.append))
    anna.run(anna.kv.put("service", "here", lease=lease))
    anna.loop.block(blocked_ms * MS)
    world.run(blocked_ms * MS - 1)
    with pytest.raises(LeaseLost, match="not renewed in time"):
        lease.check()  # Before the loop has run again.
    world.run(MS)
    assert loss_reports == [lease]
    assert lease.lost.is_set()
    world.run(2 * SECOND)
    assert ben.run(ben.kv.get("service")) is None
    assert (loss_reports, lease.remaining) == ([lease], 0)


async def hold_briefly(process: ClientProcess, ttl: float) -> None:
    async with process.kv.lock("job", ttl=ttl):
        await asyncio.sleep(1)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_block_reports_a_pause_beyond_the_ttl(scenario: Scenario, is_cancelled: bool) -> None:
    world, anna, _ben, _carl = scenario
    task = anna.start(hold_briefly(anna, ttl=2))
    world.run(900 * MS)
    anna.loop.suspend(3 * SECOND)
    if is_cancelled:
        task.cancel()
    with pytest.raises(asyncio.CancelledError if is_cancelled else LeaseLost, match="was lost"):
        anna.run(task)


def test_expiry_during_a_delayed_release_is_not_a_loss(scenario: Scenario) -> None:
    world, anna, _ben, _carl = scenario
    anna.kv.timeout = 30
    task = anna.start(hold_briefly(anna, ttl=2))
    world.run(900 * MS)
    anna.partition()
    world.run(4 * SECOND)
    assert scenario.queue() == []
    anna.heal()
    anna.run(task)


def test_release_outlives_a_shorter_timeout_in_its_message(scenario: Scenario) -> None:
    world, anna, _ben, _carl = scenario
    lock = anna.kv.lock("job", ttl=600)
    permit = anna.run(lock.acquire())
    anna.partition()
    delete = anna.start(anna.kv.delete("other", timeout=0.1))
    release = anna.start(permit.release())
    world.run(500 * MS)
    assert isinstance(delete.exception(), Uncertain)
    anna.heal()
    anna.run(release)
    assert scenario.queue() == []

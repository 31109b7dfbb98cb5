"""Holders of locks and leases that sleep, hang or lose their network. They run the real library."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from dkv.client import Do
from dkv.errors import LeaseLost, Unavailable
from dkv.limits import MS, SECOND
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


class Scene(NamedTuple):
    world: World
    anna: ClientProcess
    ben: ClientProcess
    carl: ClientProcess

    def queue(self) -> list[int]:
        """Return the tokens of the contenders for the lock "job"."""
        return sorted(item.created for item in self.carl.run(self.carl.kv.page("job/")).items)


@pytest.fixture(params=seeds(2))
def scene(request: pytest.FixtureRequest) -> Iterator[Scene]:
    world = World(request.param)
    world.serve()
    processes = [ClientProcess(world, name) for name in Scene._fields[1:]]
    yield Scene(world, *processes)
    for process in processes:
        process.kill()


@pytest.mark.parametrize("ending", ["expired", "revoked"])
def test_attack_20_a_waiter_whose_lease_has_ended_does_not_get_the_lock(
    scene: Scene, ending: str
) -> None:
    world, anna, ben, carl = scene
    first = anna.kv.lock("job")
    third = carl.kv.lock("job")
    anna.run(first.acquire())
    waiting = ben.start(ben.kv.lock("job", ttl=2 if ending == "expired" else 600).acquire())
    world.run(SECOND)
    (lease,) = ben.kv._leases
    ben.loop.block(5 * SECOND)
    anna.run(first.release())  # the news that it is Ben's turn waits for him
    if ending == "revoked":
        carl.run(carl.kv.revoke(lease.id))
    token = carl.run(third.acquire())
    world.run(6 * SECOND)
    assert not waiting.done()
    assert len(scene.queue()) == 2  # he has queued again
    carl.run(third.release())
    assert ben.run(waiting) > token


def test_a_leader_that_has_lost_in_an_outage_waits_for_its_end(scene: Scene) -> None:
    world, anna, ben, _carl = scene
    election = anna.kv.election("job")
    token = anna.run(election.campaign("anna"))
    for name in world.nodes:
        world.crash(name)
    anna.run(election.lost.wait())
    again = anna.start(election.campaign("anna"))
    with pytest.raises(Unavailable):  # it may have a wrong address
        ben.run(ben.kv.election("job").campaign("ben"))
    world.run(60 * SECOND)
    for name in world.nodes:
        world.restart(name)
    world.run(30 * SECOND)
    assert anna.run(again) > token


def test_attack_20_an_answer_that_comes_after_the_lease_has_ended_gives_no_lock(
    scene: Scene,
) -> None:
    world, anna, ben, carl = scene
    first = anna.kv.lock("job")
    anna.run(first.acquire())
    waiting = ben.start(ben.kv.lock("job", ttl=2).acquire())
    world.run(SECOND)
    ben.engine.reply_us = 200 * MS
    anna.run(first.release())
    world.run(300 * MS)  # the list in which he is the first is on its way to him
    ben.loop.block(4 * SECOND)
    carl.run(carl.kv.lock("job").acquire())
    world.run(5 * SECOND)
    assert not waiting.done()


@pytest.mark.parametrize("failure", ["timeout", "cancelled", "cut off", "answer lost"])
def test_attack_21_a_failed_acquire_leaves_no_key_in_the_queue(scene: Scene, failure: str) -> None:
    world, anna, ben, _carl = scene
    token = anna.run(anna.kv.lock("job").acquire())
    ben.run(ben.kv.put("session", "opened"))
    ben.engine.can_receive = failure != "answer lost"
    attempt = ben.start(ben.kv.lock("job", ttl=8).acquire(timeout=1))
    world.run(500 * MS)
    assert len(scene.queue()) == 2
    if failure == "cancelled":
        attempt.cancel()
    elif failure != "timeout":
        ben.partition()
    world.run_until(attempt.done)
    assert attempt.cancelled() or attempt.result() == 0
    if not ben.engine.can_send:
        assert len(scene.queue()) == 2  # he could not withdraw, so his lease must expire
        ben.heal()
        world.run(8 * SECOND)
    assert scene.queue() == [token]


def test_attack_22_a_holder_that_was_suspended_knows_at_once_that_it_has_lost(scene: Scene) -> None:
    world, anna, ben, _carl = scene
    lost: list[Any] = []
    lock = anna.kv.lock("job", ttl=10, on_lost=lost.append)
    token = anna.run(lock.acquire())
    anna.partition()  # only her own clock can tell her
    anna.loop.suspend(12 * SECOND)
    successor = ben.start(ben.kv.lock("job").acquire())
    world.run(12 * SECOND)
    assert successor.result() > token
    assert (lock.remaining, lock.token) == (0, 0)
    with pytest.raises(LeaseLost):
        lock.check()
    world.run(1_100 * MS)  # her timers still have most of the TTL to go
    assert lost == [lock]
    anna.heal()
    assert not anna.run(anna.kv.txn([lock.held], [Do.put("result", "late")]))


def test_attack_22_a_short_suspension_loses_nothing(scene: Scene) -> None:
    world, anna, _ben, _carl = scene
    lock = anna.kv.lock("job", ttl=10)
    token = anna.run(lock.acquire())
    anna.loop.suspend(7 * SECOND)  # a timer of a third of the TTL would now be too late
    world.run(12 * SECOND)
    assert scene.queue() == [lock.token] == [token]


@pytest.mark.parametrize("blocked_ms", [4_700, 7_000])
def test_attack_25_a_blocked_loop_loses_its_lease_and_says_so(
    scene: Scene, blocked_ms: int
) -> None:
    """After the shorter time the cluster would still renew it, but the holder has given it up."""
    world, anna, ben, _carl = scene
    lost: list[Any] = []
    lease = anna.run(anna.kv.lease(5, on_lost=lost.append))
    anna.run(anna.kv.put("service", "here", lease=lease))
    anna.loop.block(blocked_ms * MS)
    world.run(blocked_ms * MS - 1)
    with pytest.raises(LeaseLost, match="not renewed in time"):
        lease.check()  # before the loop has run again
    world.run(MS)
    assert lost == [lease]
    assert lease.lost.is_set()
    world.run(2 * SECOND)
    assert ben.run(ben.kv.get("service")) is None
    assert (lost, lease.remaining) == ([lease], 0)

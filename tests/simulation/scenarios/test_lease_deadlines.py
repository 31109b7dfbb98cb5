"""A holder stops relying on its lease or lock before the cluster can give it to another client."""

from collections.abc import Iterator
from contextlib import suppress

import pytest

from dkv import lowlevel
from dkv._limits import MS, SECOND
from dkv.client import Do, LeaseLost
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


@pytest.fixture
def world() -> World:
    world = World(seed=1, names=["n1"])
    world.serve()
    return world


@pytest.fixture
def anna(world: World) -> Iterator[ClientProcess]:
    with ClientProcess(world, "anna") as process:
        yield process


@pytest.fixture
def ben(world: World) -> Iterator[ClientProcess]:
    with ClientProcess(world, "ben") as process:
        yield process


@pytest.mark.parametrize("suspended_ms", [0, 1_500])
def test_loss_is_reported_on_time_while_a_renewal_hangs(
    world: World, anna: ClientProcess, suspended_ms: int
) -> None:
    losses: list[object] = []
    anna.kv.timeout = 60
    permit = anna.run(anna.kv.election("job", ttl=6, on_lost=losses.append).campaign("anna"))
    anna.partition()
    world.run(2_500 * MS)
    anna.loop.suspend(suspended_ms * MS)
    world.run(int(permit.remaining * SECOND) + 10 * MS)
    assert losses == [permit]


def test_lost_lease_cannot_be_entered_again(anna: ClientProcess) -> None:
    lease = anna.run(anna.kv.lease(5))
    anna.loop.block(4_600 * MS)  # The cluster would still renew the lease.
    anna.run(lease.lost.wait())
    with pytest.raises(LeaseLost):
        anna.run(lease)


def test_revocation_is_noticed_after_a_failed_attempt_to_revoke(
    world: World, anna: ClientProcess, ben: ClientProcess
) -> None:
    lease = lowlevel.txn_lease(anna.kv, 6)
    anna.run(lease.grant([], []))
    with suppress(TimeoutError), lease.revoking():
        raise TimeoutError
    ben.run(ben.kv.lease_revoke(lease.id))
    world.run(3 * SECOND)  # A renewal is due, but the TTL is far from over.
    assert lease.lost.is_set()


def test_block_is_not_entered_with_an_expired_permit(anna: ClientProcess) -> None:
    async def work() -> None:
        async with permit:
            entered.append(permit)

    entered: list[object] = []
    permit = anna.run(anna.kv.lock("job", ttl=2).acquire())
    anna.loop.suspend(3 * SECOND)
    with pytest.raises(LeaseLost):
        anna.run(work())
    assert not entered


def test_proclaim_does_not_weaken_fence(anna: ClientProcess, ben: ClientProcess) -> None:
    permit = anna.run(anna.kv.election("job", ttl=600).campaign("anna"))
    anna.run(permit.proclaim("ready"))
    anna.partition()
    election = ben.kv.election("job", ttl=600)
    item = ben.run(election.leader())
    ben.run(ben.kv.put(item.key, "detached"))
    assert ben.run(election.campaign("ben", timeout=0))
    ben.run(ben.kv.put(item.key, "attached again", lease=item.lease))
    assert not ben.run(ben.kv.txn([permit.held], [Do.put("result", "late")]))

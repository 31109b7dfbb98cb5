"""A lost lease blames its own process if that has delayed the renewals, and only then."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from dkv import LeaseLost
from dkv._limits import MS, SECOND
from dkv.recipes import AsyncWorkQueue
from tests.support.client.client_log import read_client_log
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


@pytest.fixture
def world() -> World:
    world = World(seed=1, names=["n1"], traced=False)
    world.serve()
    return world


@pytest.fixture
def anna(world: World) -> Iterator[ClientProcess]:
    with ClientProcess(world, "anna") as anna:
        yield anna


def reported_stall_s(permit: Any) -> float | None:
    with pytest.raises(LeaseLost) as loss:
        permit.check()
    match = re.search(r"blocked or paused for at least ([\d.]+)s", str(loss.value))
    return float(match[1]) if match else None


@pytest.mark.parametrize("held_ms", [0, 900, 1_300])
@pytest.mark.parametrize("fault", ["block", "suspend"])
def test_stall_is_named_with_its_duration(
    world: World, anna: ClientProcess, fault: str, held_ms: int, caplog: pytest.LogCaptureFixture
) -> None:
    permit = anna.run(anna.kv.lock("job", ttl=2).acquire())
    world.run(held_ms * MS)
    getattr(anna.loop, fault)(3 * SECOND)
    world.run(3 * SECOND - 1)
    assert reported_stall_s(permit) == pytest.approx(2.9, abs=0.11)  # The loop has not run yet.
    world.run(SECOND)
    assert reported_stall_s(permit) == pytest.approx(2.9, abs=0.11)
    read_client_log(anna.kv, caplog)
    assert "this process was blocked or paused" in caplog.text


def test_outage_is_not_blamed_on_stalls_before_it_or_at_its_end(
    world: World, anna: ClientProcess
) -> None:
    permit = anna.run(anna.kv.lock("job", ttl=2).acquire())
    anna.loop.block(SECOND)
    world.run(2 * SECOND)
    anna.partition()
    world.run_until(lambda: permit.remaining < 0.3)
    anna.loop.block(3 * SECOND)
    world.run(4 * SECOND)
    assert reported_stall_s(permit) is None


def test_stall_within_an_outage_is_not_the_only_cause(world: World, anna: ClientProcess) -> None:
    permit = anna.run(anna.kv.lock("job", ttl=2).acquire())
    anna.partition()
    anna.loop.block(SECOND)
    world.run(2 * SECOND)
    with pytest.raises(LeaseLost, match="slow to respond, and this process was blocked"):
        permit.check()


def test_late_acknowledgement_names_the_stall(world: World, anna: ClientProcess) -> None:
    queue = AsyncWorkQueue(anna.kv, "mail", ttl=2)
    anna.run(queue.put("newsletter"))
    job = anna.run(queue.claim())
    anna.loop.block(3 * SECOND)
    with pytest.raises(LeaseLost, match="blocked or paused"):
        anna.run(job.ack())

"""Faults at moments that the random runs rarely hit."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

import pytest

from dkv._errors import LeaseLost, Uncertain
from dkv._limits import MS, SECOND
from dkv.client import Do
from dkv.recipes import AsyncRegistration, AsyncWorkQueue
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


@contextmanager
def _world_with_client() -> Iterator[tuple[World, ClientProcess]]:
    world = World(seed=1, names=["n1"], traced=False)
    world.serve()
    with ClientProcess(world, "anna") as anna:
        yield world, anna


@pytest.mark.ci
def test_registration_starts_despite_a_pause_at_any_time() -> None:
    for delay_us in count(0, MS // 2):
        with _world_with_client() as (world, anna):
            start = anna.start(AsyncRegistration(anna.kv, "web", "host:80", ttl=2).start())
            world.run(delay_us)
            if start.done():
                return
            anna.loop.block(4 * SECOND)
            anna.run(start)
            world.run(SECOND)
            assert start.result().registered


def test_worker_does_not_mistake_its_successors_ack_for_its_own() -> None:
    with _world_with_client() as (world, anna), ClientProcess(world, "ben") as ben:
        queue = AsyncWorkQueue(anna.kv, "emails", ttl=2)
        anna.run(queue.put("ada@example.com"))
        annas_job = anna.run(queue.claim())
        anna.partition()
        with pytest.raises(Uncertain):
            anna.run(annas_job.ack(Do.put("result", "anna")))

        bens_job = ben.run(AsyncWorkQueue(ben.kv, "emails").claim())
        ben.run(bens_job.ack(Do.put("result", "ben")))

        anna.heal()
        with pytest.raises(LeaseLost):
            anna.run(annas_job.ack(Do.put("result", "anna")))
        assert ben.run(ben.kv.get("result")).text == "ben"

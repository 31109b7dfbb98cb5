"""Runs a workload while Raft leaders are killed, or while its clients are killed or paused.

During each fault, responses get lost and the history is compacted. The workload's safety is checked
all the time, and its liveness after each fault.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from dkv._limits import SECOND
from tests.simulation.recipes.workload import OUTAGE_ERRORS, Workload
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_TTL_US = 3 * SECOND
# Longer than the TTL, and than the timeout of a call.
_OUTAGE_US = 12 * SECOND
_RESPONSE_LOSS = 0.05


def kill_leaders(workload_class: type[Workload], seed: int) -> None:
    """Kill a leader. Later kill two in a row, which leaves the cluster without a quorum."""
    world = World(seed, traced=False)
    with _running(workload_class, world) as workload:
        for kills, downtime_us in ((1, SECOND), (2, _OUTAGE_US)):
            with _fault_period(workload):
                killed = [_kill_leader(world) for _ in range(kills)]
                world.run(downtime_us)
                world.start(*killed)


def kill_clients(workload_class: type[Workload], seed: int) -> None:
    """Kill an active client, and later a waiting one. New processes replace them."""
    world = World(seed, names=["n1"], traced=False)
    with _running(workload_class, world) as workload:
        for choose in (_active_client, _waiting_client):
            with _fault_period(workload):
                workload.kill_client(choose(workload))
                workload.start_client()
                world.run(_TTL_US)


def pause_clients(workload_class: type[Workload], seed: int) -> None:
    """Pause active and waiting clients for twice their TTL."""
    world = World(seed, names=["n1"], traced=False)
    with _running(workload_class, world) as workload:
        for choose in (_active_client, _waiting_client):
            # After SIGSTOP, outdated responses wait in the socket, and overdue timers fire at once.
            with _fault_period(workload):
                choose(workload).loop.block(2 * _TTL_US)
                world.run(2 * _TTL_US)
            # System sleep breaks the connections, and stops the event loop's clock.
            with _fault_period(workload):
                client = choose(workload)
                client.loop.suspend(2 * _TTL_US)
                client.partition()
                world.run(2 * _TTL_US)
                client.heal()


@contextmanager
def _running(workload_class: type[Workload], world: World) -> Iterator[Workload]:
    world.serve()
    with workload_class(world, _TTL_US / SECOND) as workload:
        workload.start()
        yield workload


@contextmanager
def _fault_period(workload: Workload) -> Iterator[None]:
    """Lose responses and compact during the block, and then check that the workload recovers."""
    world = workload.world
    compaction = workload.operator.start(_compact_periodically(workload))
    _set_response_loss(workload, _RESPONSE_LOSS)
    world.run(world.random_int(SECOND // 2, SECOND))
    yield
    _set_response_loss(workload, 0.0)
    assert compaction.cancel(), compaction.exception()
    workload.check_liveness()


def _set_response_loss(workload: Workload, probability: float) -> None:
    for client in workload.clients:
        client.engine.reply_loss = probability


async def _compact_periodically(workload: Workload) -> None:
    while True:
        await asyncio.sleep(workload.rng.uniform(0.2, 1.5))
        with suppress(*OUTAGE_ERRORS):
            await workload.operator.kv.compact(keep=0)


def _kill_leader(world: World) -> str:
    """Kill the leader while it replicates a write, if a client writes within a second."""
    world.run_until(world.is_serving)
    leader = world.leader()
    assert leader is not None
    raft = world.nodes[leader].raft
    deadline_us = world.now_us + SECOND
    world.run_until(lambda: raft.log.last.index > raft.commit_index or world.now_us > deadline_us)
    world.run(world.random_int(0, 2_000))
    world.rng.choice((world.kill, world.crash))(leader)
    return leader


def _active_client(workload: Workload) -> ClientProcess:
    workload.expect(workload.active_clients, "a client is active")
    return workload.rng.choice(workload.active_clients())


def _waiting_client(workload: Workload) -> ClientProcess:
    """Choose a waiting client, and run it to a random step, often in the middle of a request."""
    waiting = [client for client in workload.clients if client not in workload.active_clients()]
    client = workload.rng.choice(waiting or workload.clients)
    steps = client.loop.task_steps + workload.rng.randrange(20)
    workload.world.run_until(lambda: client.loop.task_steps >= steps, 60 * SECOND)
    return client

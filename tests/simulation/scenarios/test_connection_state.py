"""What a client's connection state and log say while its cluster fails and recovers."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

import pytest

from dkv._limits import SECOND
from dkv.client import AsyncClient, ConnectionState, RequestError
from tests.support.client.client_log import read_client_log
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


@pytest.fixture
def world() -> World:
    world = World(seed=1)
    world.serve()
    return world


@pytest.fixture
def app(world: World, caplog: pytest.LogCaptureFixture) -> Iterator[ClientProcess]:
    caplog.set_level(logging.DEBUG, "dkv.client")
    with ClientProcess(world, "app") as app:
        app.engine.checks_health = True
        yield app
    read_client_log(app.kv, caplog)


def wait(app: ClientProcess, seconds: int) -> None:
    app.run(asyncio.sleep(seconds), within_us=(seconds + 1) * SECOND)


async def watch(kv: AsyncClient) -> None:
    await kv.watch("k").next()


async def hold_lease(kv: AsyncClient) -> None:
    await kv.lease(3_600)


async def listen(kv: AsyncClient) -> None:
    kv.add_connection_listener(lambda _state: None)


async def write(kv: AsyncClient) -> None:
    while True:
        with suppress(RequestError):
            await kv.put("k", "secret")
        await asyncio.sleep(0.5)


async def read_without_quorum(kv: AsyncClient) -> None:
    while True:
        await kv.get("k", consistency="serializable")
        await asyncio.sleep(0.5)


@pytest.mark.ci
@pytest.mark.parametrize("work", [watch, hold_lease, listen, write, read_without_quorum])
def test_lost_quorum_and_recovery_are_each_reported_once(
    world: World,
    app: ClientProcess,
    caplog: pytest.LogCaptureFixture,
    work: Callable[[AsyncClient], Awaitable[None]],
) -> None:
    app.start(work(app.kv))
    wait(app, 12)
    assert app.kv.connection_state is ConnectionState.CONNECTED
    assert read_client_log(app.kv, caplog, logging.INFO) == []
    followers = [name for name in world.names if name != world.leader()]
    for name in followers:
        world.crash(name)
    wait(app, 9)
    assert app.kv.connection_state is ConnectionState.DISCONNECTED
    world.start(*followers)
    wait(app, 4)
    assert app.kv.connection_state is ConnectionState.CONNECTED
    outage, recovery = read_client_log(app.kv, caplog)
    assert outage.startswith("cluster is unavailable: ")
    assert recovery.startswith("reconnected to the cluster after ")
    assert "secret" not in caplog.text


@pytest.mark.ci
@pytest.mark.parametrize("fault", [World.crash, World.pause])
def test_failover_is_logged_but_is_no_outage(
    world: World,
    app: ClientProcess,
    caplog: pytest.LogCaptureFixture,
    fault: Callable[[World, str], None],
) -> None:
    app.start(write(app.kv))
    wait(app, 1)
    leader = world.serve()
    fault(world, leader)
    wait(app, 8)
    assert read_client_log(app.kv, caplog) == []
    assert caplog.text.count(f"leader changed from {leader} to {world.leader()}") == 1
    assert "retrying put" in caplog.text


@pytest.mark.ci
def test_long_outage_names_the_lost_lock_and_logs_once_a_minute(
    world: World, app: ClientProcess, caplog: pytest.LogCaptureFixture
) -> None:
    app.run(app.kv.lock("job").acquire())
    app.start(write(app.kv))
    for name in world.names:
        world.pause(name)
    wait(app, 150)
    retry, outage, lock, *reminders = read_client_log(app.kv, caplog, logging.INFO)
    assert retry.startswith("retrying ")
    assert outage.startswith("cluster is unavailable")
    assert lock.startswith('lost lock "job" (lease ')
    assert ["still unavailable" in message for message in reminders] == [True, True]


def test_watching_client_is_connected_again_after_a_long_pause(app: ClientProcess) -> None:
    app.start(watch(app.kv))
    wait(app, 1)
    app.loop.block(10 * SECOND)
    app.run(asyncio.sleep(0.5))
    assert app.kv.connection_state is ConnectionState.CONNECTED


def test_unused_client_becomes_idle_and_stops_its_timer(app: ClientProcess) -> None:
    app.run(app.kv.get("k"))
    wait(app, 12)
    assert app.kv.connection_state is ConnectionState.IDLE
    assert app.engine.wake_us() is None
    app.run(app.kv.get("k"))
    assert app.kv.connection_state is ConnectionState.CONNECTED

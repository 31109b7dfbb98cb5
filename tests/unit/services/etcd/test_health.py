"""The etcd port's health endpoints."""

import asyncio

from dkv_actors.runtime.etcd_port.probes import ProbeQuery
from dkv_services.etcd.health import HealthEndpoints
from tests.support.etcd.handlers import PortFixture, with_port


@with_port
async def test_concurrent_probes_share_one_check_that_no_client_can_cancel(
    port: PortFixture,
) -> None:
    endpoints = HealthEndpoints(port.node)
    tasks_before = asyncio.all_tasks()
    probes = [
        asyncio.create_task(endpoints.respond("/health", ProbeQuery.parse(""))) for _ in range(100)
    ]
    await asyncio.sleep(0)
    assert len(asyncio.all_tasks() - tasks_before - set(probes)) == 2  # one status and one read
    probes[0].cancel()
    assert {response.status for response in await asyncio.gather(*probes[1:])} == {200}


@with_port
async def test_a_port_that_still_holds_calls_back_is_unhealthy(port: PortFixture) -> None:
    probe = asyncio.create_task(HealthEndpoints(port.node).respond("/health", ProbeQuery.parse("")))
    await asyncio.sleep(0)  # the probe starts its checks
    await asyncio.sleep(0)  # the checks send their requests
    port.node.has_leader = False
    assert (await probe).status == 503


@with_port
async def test_only_linearizable_checks_need_a_leader(port: PortFixture) -> None:
    port.node.has_leader = False
    endpoints = HealthEndpoints(port.node)
    passed = b"[+]data_corruption ok\n[+]serializable_read ok\n"
    failed = b"[-]linearizable_read failed: the node cannot serve a read: no leader\n"
    for path, query, status, body in (
        ("/livez", "", 200, b"ok\n"),
        ("/livez", "verbose=1", 200, b"[+]serializable_read ok\nok\n"),
        ("/readyz", "", 503, passed + failed),
        ("/readyz", "exclude=%ff&exclude=linearizable_read&verbose", 200, passed + b"ok\n"),
        ("/readyz/serializable_read", "", 200, b"ok\n"),
        ("/readyz/linearizable_read", "", 503, failed),
        ("/health", "serializable=true", 200, b'{"health":"true"}'),
    ):
        response = await endpoints.respond(path, ProbeQuery.parse(query))
        assert (response.status, response.body) == (status, body)

"""The etcd port's health endpoints.

The etcd port is the process that serves the etcd API by forwarding calls to a dkv node. `port.node`
is the port's view of that node.
"""

import asyncio

from aiohttp.test_utils import make_mocked_request

from dkv.etcd.health import HealthEndpoints
from tests.support.etcd.handlers import PortFixture, with_port


@with_port
async def test_concurrent_probes_share_one_check_that_no_client_can_cancel(
    port: PortFixture,
) -> None:
    endpoints = HealthEndpoints(port.node)
    request = make_mocked_request("GET", "/health")
    tasks_before = asyncio.all_tasks()
    probes = [asyncio.create_task(endpoints.respond(request)) for _ in range(100)]
    await asyncio.sleep(0)
    assert len(asyncio.all_tasks() - tasks_before - set(probes)) == 2  # one status and one read
    probes[0].cancel()
    assert {response.status for response in await asyncio.gather(*probes[1:])} == {200}


@with_port
async def test_a_port_that_still_rejects_calls_is_unhealthy(port: PortFixture) -> None:
    request = make_mocked_request("GET", "/health")
    probe = asyncio.create_task(HealthEndpoints(port.node).respond(request))
    await asyncio.sleep(0)  # the probe starts its checks
    await asyncio.sleep(0)  # the checks send their requests
    port.node.has_leader = False
    assert (await probe).status == 503

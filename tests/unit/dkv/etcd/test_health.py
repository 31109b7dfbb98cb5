"""The etcd port's health pages cannot be used to load the node."""

import asyncio

from aiohttp.test_utils import make_mocked_request

from dkv.etcd.health import HealthPages
from tests.support.etcd.handlers import Calling, with_port


@with_port
async def test_concurrent_probes_share_one_check_that_no_client_can_cancel(port: Calling) -> None:
    pages = HealthPages(port.node)
    request = make_mocked_request("GET", "/health")
    tasks_before = asyncio.all_tasks()
    probes = [asyncio.create_task(pages.respond(request)) for _ in range(100)]
    await asyncio.sleep(0)
    assert len(asyncio.all_tasks() - tasks_before - set(probes)) == 2  # one status and one read
    probes[0].cancel()
    assert {response.status for response in await asyncio.gather(*probes[1:])} == {200}


@with_port
async def test_a_port_that_still_rejects_calls_is_unhealthy(port: Calling) -> None:
    request = make_mocked_request("GET", "/health")
    probe = asyncio.create_task(HealthPages(port.node).respond(request))
    await asyncio.sleep(0)  # the probe starts its checks
    await asyncio.sleep(0)  # the checks send their requests
    port.node.has_leader = False
    assert (await probe).status == 503

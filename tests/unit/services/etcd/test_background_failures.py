"""The etcd port's background loops log why they fail, and that they have recovered."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from unittest.mock import patch

from dkv.client import Code, Unavailable
from dkv_services.etcd import node_view
from dkv_services.etcd.auth import authenticator
from tests.support.etcd.handlers import PortFixture, with_port


async def check_log(
    module: Any, owner: object, method: str, loop: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    """Run a loop, let one of its methods fail until that is logged, and await the recovery."""
    records: asyncio.Queue[str] = asyncio.Queue()
    with patch.object(
        module.logger, "warning", lambda text, *args: records.put_nowait(text % args)
    ):
        with patch.object(owner, method, side_effect=Unavailable(Code.BUSY, "overloaded")):
            task = asyncio.create_task(loop())
            assert (await records.get()).endswith("retrying (busy): overloaded")
        assert (await records.get()).startswith("able to")
    task.cancel()
    await asyncio.wait([task])


@with_port
async def test_poll_of_the_node(port: PortFixture) -> None:
    with patch.object(node_view, "_POLL_INTERVAL_S", 0.001):
        await check_log(node_view, port.node, "_refresh", port.node.poll_forever)


@with_port
async def test_poll_of_the_permissions(port: PortFixture) -> None:
    owner = authenticator.Authenticator(port.node)
    with patch.object(authenticator, "_RETRY_S", 0.001):
        await check_log(authenticator, owner, "_watch_access", owner._poll_access)

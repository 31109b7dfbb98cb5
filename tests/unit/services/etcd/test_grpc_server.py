"""The lifetime of the tasks that serve gRPC streams."""

import asyncio
from functools import partial
from unittest.mock import Mock

from dkv_services.etcd.budgets import Budgets
from dkv_services.etcd.errors import too_many_requests
from dkv_services.etcd.transport.connection import EtcdConnections
from dkv_services.etcd.transport.grpc_server import serve_grpc
from dkv_services.etcd.transport.http2 import Http2Server
from tests.support.etcd import raw
from tests.support.waiting import async_wait_until


def test_call_finishes_if_stalled_connection_closes_while_call_is_aborted() -> None:
    async def scenario() -> None:
        call_tasks = []

        async def serve(*_args: object) -> None:
            """Abort the call as the dispatcher does, and lose the connection at that moment."""
            call_tasks.append(asyncio.current_task())
            try:
                async with asyncio.timeout(0):
                    try:
                        await asyncio.Future()
                    finally:
                        server.connection_lost(None)
            except TimeoutError:
                raise too_many_requests() from None

        connection = EtcdConnections(10, Budgets(), Mock()).open()
        server = Http2Server(connection, partial(serve_grpc, Mock(serve=serve)))
        server.connection_made(connection)
        server.pause_writing()
        # Send the raw HTTP/2 frames that open a connection and start a call.
        server.data_received(raw.PREFACE + raw.call(1, raw.header_block("KV.Range"), b""))

        [task] = await async_wait_until(lambda: call_tasks, "the call starts")
        await async_wait_until(task.done, "the call finishes")
        assert task.exception() is None

    asyncio.run(scenario())

"""The etcd port does little work for which no user is charged.

The port's scheduler measures the time of every task that has a `TASK_OWNER`, and charges it to that
user. So a method can only be undercharged if its work runs outside such a task. The requests that
it sends to the node are native operations, which `test_operation_costs.py` covers.
"""

import asyncio
from types import FrameType
from unittest.mock import patch

import pytest
from google.protobuf.message import Message

from dkv._protocol import ops
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.budgets import ResourceAccount
from dkv_services.etcd.dispatcher import CallMetadata, Dispatcher
from dkv_services.etcd.errors import INTERNAL, EtcdError
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.scheduler import TASK_OWNER
from tests.support.etcd.costly_requests import ATTACKER_LEASE, LARGE_PREFIX, costly_request
from tests.support.etcd.handlers import (
    FakeExchange,
    PortFixture,
    make_connections,
    memory_on,
    with_port,
)
from tests.support.protocol.requests import txn
from tests.support.waiting import async_wait_until
from tests.support.work import count_lines

# The dispatcher needs about 70 lines to set up a call, and the shared watch feed as many to start.
MAX_UNCHARGED_LINES = 200
KEY_COUNT = 100


class SingleRequest(FakeExchange):
    """A transport whose client sends one request, and keeps its stream open."""

    async def receive(self, max_bytes: int, account: ResourceAccount) -> Message:
        if self.is_read:
            await asyncio.Future()
        return await super().receive(max_bytes, account)


@pytest.mark.ci
@pytest.mark.parametrize("name", METHODS)
def test_work_of_call_is_charged_to_its_user(name: str) -> None:
    method = METHODS[name]
    exchange = SingleRequest(method.request(**costly_request(method.request.DESCRIPTOR)))
    # The first response of a watch only confirms its creation.
    response_count = 2 if name == "Watch.Watch" else 1
    is_serving = False

    def is_uncharged(frame: FrameType) -> bool:
        module = frame.f_globals.get("__name__", "")
        is_port = (
            module.startswith("dkv_services.etcd.") and module != "dkv_services.etcd.scheduler"
        )
        return is_serving and is_port and TASK_OWNER.get(None) is None

    @with_port
    async def serve(port: PortFixture) -> None:
        nonlocal is_serving
        await port.kv.execute(ops.LeaseGrant(ATTACKER_LEASE, 60_000))
        # The oldest key makes the caller the holder of the lock, so that no call has to wait.
        await port.kv.put(LARGE_PREFIX + b"%x" % ATTACKER_LEASE, b"", lease=ATTACKER_LEASE)
        puts = [("put", LARGE_PREFIX + b"key%d" % number, b"") for number in range(KEY_COUNT)]
        await port.kv.execute(ops.Txn.from_wire(txn(*puts)))
        dispatcher = Dispatcher(port.node)
        metadata = CallMetadata(
            memory_on(make_connections(dispatcher.budgets).open()), "", "", None, False
        )

        is_serving = True
        call = asyncio.create_task(dispatcher.serve(method, metadata, exchange))
        await async_wait_until(
            lambda: call.done() or exchange.responses.qsize() >= response_count, "a response"
        )
        call.cancel()
        [error] = await asyncio.gather(call, return_exceptions=True)
        # Calls that need other members, users or roles fail here, but never by a bug.
        if isinstance(error, Exception):
            assert isinstance(error, EtcdError)
            assert error.code != INTERNAL
            assert not name.startswith(("KV.", "Watch.", "Lock."))

    assert 0 < count_lines(serve, is_uncharged) < MAX_UNCHARGED_LINES


@with_port
async def test_idle_port_waits_for_permission_changes_in_a_long_poll(port: PortFixture) -> None:
    # A port counts as secured if it has keys for its node. Dummy values suffice.
    port.node.settings = port.node.settings._replace(keys=("", "", ""))
    with patch.object(port.node.kv, "execute", wraps=port.node.kv.execute) as request:
        task = asyncio.create_task(Authenticator(port.node).run())
        try:
            while not (await port.kv.status()).state_machine.watches:
                assert request.call_count < 10, "the port polls in a busy loop"
        finally:
            task.cancel()
            await asyncio.wait([task])

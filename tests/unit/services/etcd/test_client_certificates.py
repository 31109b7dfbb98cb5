"""How the etcd port treats client certificates that TLS has accepted."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from dkv._ids import NOBODY
from dkv._protocol import ops
from dkv._protocol.status import MemberInfo
from dkv_services.etcd.auth.authenticator import PUBLIC_METHODS, Authenticator
from dkv_services.etcd.auth.caller_client import CallerClient
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import PERMISSION_DENIED, EtcdError
from dkv_services.etcd.handlers.registry import HANDLERS
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.transport.connection import EtcdConnection
from tests.support.etcd.handlers import DENIED, PortFixture, expect_error, with_port
from tests.support.etcd.secured_port import EXPIRY, connect, secured_port


def secure(port: PortFixture, shared_user: str = "") -> None:
    port.node.settings = port.node.settings._replace(keys=("", "", ""), shared_user=shared_user)


async def expect_rejection(authenticator: Authenticator, connection: EtcdConnection) -> str:
    """Make a call that must be denied, and return the warning that it logs."""
    with patch("dkv_services.etcd.auth.authenticator.logger") as logger:
        assert (
            await expect_error(authenticator.authenticate("Watch.Watch", "", connection)) == DENIED
        )
    template, *arguments = logger.warning.call_args.args
    return template % tuple(arguments)


@with_port
async def test_rejection_is_explained_in_the_log(port: PortFixture) -> None:
    secure(port)
    port.node._cluster_info = replace(port.node.cluster_info, members=[MemberInfo("n1")])
    for name, explanation in (
        ("new", "create it with `dkvctl access grant new --write PREFIX`"),
        ("n1", "the name belongs to a cluster member"),
        ("etcd port", "is not a valid user name"),
    ):
        assert explanation in await expect_rejection(Authenticator(port.node), connect(name))


@with_port
async def test_expiry_ends_open_streams_and_denies_new_calls(port: PortFixture) -> None:
    secure(port)
    await port.kv.access.user_add("web")
    expiry_s = ssl.cert_time_to_seconds(EXPIRY)
    clock = Mock(return_value=expiry_s - 0.001)
    authenticator = Authenticator(port.node, clock)
    connection = connect("web")
    caller = await authenticator.authenticate("Watch.Watch", "", connection)
    errors = asyncio.Queue[EtcdError]()
    with CallerClient(authenticator, caller, "Watch.Watch", errors.put_nowait):
        assert (await errors.get()).code == PERMISSION_DENIED
    clock.return_value = expiry_s
    assert "it has expired; issue a new one" in await expect_rejection(authenticator, connection)


@pytest.mark.parametrize(
    ("shared_user", "change", "explanation"),
    [
        ("", ops.AccessRevoke(name="web", serial=1_000, until=2**32), "it has been revoked"),
        ("all", ops.AccessRevoke(name="web", serial=1_000, until=2**32), "it has been revoked"),
        ("", ops.AccessUserDelete("web"), "does not exist"),
        ("all", ops.AccessUserDelete("all"), "does not exist"),
    ],
)
def test_a_connection_is_verified_again_when_the_rules_change(
    shared_user: str, change: ops.Operation, explanation: str
) -> None:
    @with_port
    async def check(port: PortFixture) -> None:
        secure(port, shared_user)
        await port.kv.access.user_add(shared_user or "web")
        authenticator = Authenticator(port.node, clock=lambda: 10.0)
        connection = connect("web")
        caller = await authenticator.authenticate("KV.Put", "", connection)
        assert await authenticator.authenticate("KV.Range", "", connection) is caller
        await port.kv.execute(change)
        await authenticator.catch_up()
        assert explanation in await expect_rejection(authenticator, connection)

    check()


@with_port
async def test_a_new_user_takes_effect_on_an_open_connection_at_once(port: PortFixture) -> None:
    secure(port)
    authenticator = Authenticator(port.node, clock=lambda: 10.0)
    connection = connect("web")
    assert (await authenticator.authenticate("KV.Put", "", connection)).user == NOBODY
    await port.kv.access.user_add("web")
    assert (await authenticator.authenticate("KV.Put", "", connection)).user == "web"


@with_port
async def test_revoking_a_certificate_ends_every_kind_of_stream(port: PortFixture) -> None:
    """A stream may send nothing to the node, so the port must end it."""
    await port.kv.access.user_add("clients")

    async def revoke_caller(call: EtcdCall, _request: object) -> AsyncIterator[pb.Empty]:
        await port.kv.execute(ops.AccessRevoke(name=name, serial=1_000, until=2**32))
        await call.node.singleton(Authenticator).catch_up()
        await asyncio.sleep(0)
        yield pb.Empty()

    async with secured_port(port, shared_user="clients") as send:
        for method in METHODS.values():
            if method.streams_responses and method.name not in PUBLIC_METHODS:
                name = f"caller-of-{method.name}"
                with patch.dict(HANDLERS, {method.name: revoke_caller}):
                    assert await expect_error(send(name, method.name)) == DENIED

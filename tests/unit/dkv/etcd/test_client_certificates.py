"""How the etcd port treats client certificates that TLS has accepted."""

import asyncio
import ssl
from unittest.mock import Mock, patch

from dkv.etcd.auth.authenticator import PUBLIC_METHODS, Authenticator
from dkv.etcd.errors import PERMISSION_DENIED
from dkv.etcd.proto.methods import METHODS
from dkv.protocol import ops
from dkv.protocol.status import MemberInfo
from tests.support.etcd.handlers import DENIED, PortFixture, expect_error, with_port
from tests.support.etcd.secured_port import EXPIRY, certificate_for


def secure(port: PortFixture, shared_user: str = "") -> None:
    port.node.settings = port.node.settings._replace(keys=("", "", ""), shared_user=shared_user)


async def expect_rejection(authenticator: Authenticator, name: str) -> str:
    """Make a call that must be denied, and return the warning that it logs."""

    async def call() -> None:
        async with authenticator.authenticate("Watch.Watch", "", certificate_for(name)):
            pass

    with patch("dkv.etcd.auth.authenticator.logger") as logger:
        assert await expect_error(call()) == DENIED
    template, *arguments = logger.warning.call_args.args
    return template % tuple(arguments)


@with_port
async def test_rejection_is_explained_in_the_log(port: PortFixture) -> None:
    secure(port)
    port.node.cluster_info.members = [MemberInfo("n1")]
    for name, explanation in (
        ("new", "create it with `dkvctl access grant new --write PREFIX`"),
        ("n1", "the name belongs to a cluster member"),
        ("etcd port", "is not a valid user name"),
    ):
        assert explanation in await expect_rejection(Authenticator(port.node), name)


@with_port
async def test_expiry_ends_open_streams_and_denies_new_calls(port: PortFixture) -> None:
    secure(port)
    await port.kv.access.user_add("web")
    expiry_s = ssl.cert_time_to_seconds(EXPIRY)
    clock = Mock(return_value=expiry_s - 0.001)
    authenticator = Authenticator(port.node, clock)

    async def watch() -> None:
        async with authenticator.authenticate("Watch.Watch", "", certificate_for("web")) as (_, kv):
            port.clients.append(kv)
            clock.return_value = expiry_s
            await asyncio.Future()

    assert await expect_error(watch()) == DENIED
    assert "it has expired; issue a new one" in await expect_rejection(authenticator, "web")


@with_port
async def test_revoking_a_certificate_ends_every_kind_of_stream(port: PortFixture) -> None:
    """The node sees only the shared user, so the port must end these streams."""
    secure(port, shared_user="clients")
    await port.kv.access.user_add("clients")
    authenticator = Authenticator(port.node)

    async def revoke_during(method: str) -> None:
        name = f"caller-of-{method}"
        async with authenticator.authenticate(method, "", certificate_for(name)) as (_user, kv):
            if kv not in port.clients:
                port.clients.append(kv)
            await port.kv.execute(ops.AccessRevoke(name=name, serial=1_000, until=2**32))
            await authenticator.catch_up()
            await asyncio.sleep(0)

    for method in METHODS.values():
        if method.streams_responses and method.name not in PUBLIC_METHODS:
            code, _message = await expect_error(revoke_during(method.name))
            assert code == PERMISSION_DENIED

"""Unauthenticated clients cannot disturb the users of a secured etcd port."""

import asyncio
import time
from typing import Any
from unittest.mock import Mock

import pytest

from dkv_services.etcd.auth.authenticator import ALARM_METHOD, PUBLIC_METHODS, Authenticator
from dkv_services.etcd.auth.caller_client import CallerClient
from dkv_services.etcd.dispatcher import CallMetadata, Dispatcher
from dkv_services.etcd.errors import RESOURCE_EXHAUSTED
from dkv_services.etcd.limits import ETCD_MAX_LOGINS, ETCD_TOKEN_IDLE_S, ETCD_TOKEN_TTL_S
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.methods import METHODS
from dkv_services.etcd.transport.connection import EtcdConnection
from tests.support.etcd.handlers import (
    FakeExchange,
    PortFixture,
    expect_error,
    make_connections,
    memory_on,
    with_port,
)
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import connect


async def make_secured_dispatcher(port: PortFixture) -> Dispatcher:
    # A port counts as secured if it has keys for its node. Dummy values suffice.
    port.node.settings = port.node.settings._replace(keys=("", "", ""))
    await port.kv.access.user_add("web", cheap_hash("sesame"))
    return Dispatcher(port.node)


async def serve(
    dispatcher: Dispatcher,
    connection: EtcdConnection,
    method: str,
    exchange: FakeExchange,
    token: str = "",
) -> Any:
    await dispatcher.serve(
        METHODS[method], CallMetadata(memory_on(connection), token, "", None, False), exchange
    )
    return exchange.responses.get_nowait()


async def log_in(
    dispatcher: Dispatcher, host: str, password: str, connection: EtcdConnection | None = None
) -> str:
    connection = connection or make_connections(dispatcher.budgets).open(host)
    exchange = FakeExchange(pb.AuthenticateRequest(name="web", password=password))
    return str((await serve(dispatcher, connection, "Auth.Authenticate", exchange)).token)


@with_port
async def test_no_request_is_read_before_its_sender_is_authenticated(port: PortFixture) -> None:
    dispatcher = await make_secured_dispatcher(port)
    connection = make_connections(dispatcher.budgets).open()
    for method in METHODS.keys() - PUBLIC_METHODS - {ALARM_METHOD}:
        for token in ("", "wrong"):
            exchange = FakeExchange(METHODS[method].request())
            await expect_error(serve(dispatcher, connection, method, exchange, token))
            assert not exchange.is_read, method


@with_port
async def test_only_a_successful_login_moves_a_connection_to_a_user(port: PortFixture) -> None:
    dispatcher = await make_secured_dispatcher(port)
    connection = make_connections(dispatcher.budgets).open()
    await serve(dispatcher, connection, "Cluster.MemberList", FakeExchange(pb.MemberListRequest()))
    await expect_error(log_in(dispatcher, "", "wrong", connection))
    assert connection.account.budget is dispatcher.budgets.unauthenticated
    await log_in(dispatcher, "", "sesame", connection)
    assert connection.account.budget is dispatcher.budgets.for_user("web")


@pytest.mark.ci
@with_port
async def test_login_flood_does_not_block_other_connections_from_same_host(
    port: PortFixture,
) -> None:
    dispatcher = await make_secured_dispatcher(port)
    await port.kv.access.set_password("web", cheap_hash("sesame", 1, 1 << 20))
    attacker = make_connections(dispatcher.budgets).open("10.0.0.1")
    flood = [
        expect_error(log_in(dispatcher, "", f"guess {number}", attacker))
        for number in range(2 * ETCD_MAX_LOGINS)
    ]
    *errors, token = await asyncio.gather(*flood, log_in(dispatcher, "10.0.0.1", "sesame"))
    assert token
    assert (RESOURCE_EXHAUSTED, "etcdserver: too many requests") in errors


@with_port
async def test_token_does_not_expire_while_its_stream_is_open(port: PortFixture) -> None:
    """Version 3.4 of the Go client does not log in again when it resumes a watch."""
    token = await log_in(await make_secured_dispatcher(port), "10.0.0.1", "sesame")
    now_s = [time.time()]
    authenticator = Authenticator(port.node, lambda: now_s[0])
    connection = connect()
    for _ in range(2):
        caller = await authenticator.authenticate("Watch.Watch", token, connection)
        with CallerClient(authenticator, caller, "Watch.Watch", Mock()):
            now_s[0] += 2 * ETCD_TOKEN_TTL_S
        assert caller.user == "web"


@with_port
async def test_a_call_does_not_inherit_the_token_of_an_earlier_call(port: PortFixture) -> None:
    token = await log_in(await make_secured_dispatcher(port), "10.0.0.1", "sesame")
    authenticator = Authenticator(port.node, Mock(return_value=time.time()))
    connection = connect()
    for other_token in ("", token[:-1], "é"):
        await authenticator.authenticate("KV.Put", token, connection)
        await expect_error(authenticator.authenticate("KV.Put", other_token, connection))


@with_port
async def test_token_on_an_open_connection_expires_only_when_idle(port: PortFixture) -> None:
    token = await log_in(await make_secured_dispatcher(port), "10.0.0.1", "sesame")
    clock = Mock(return_value=time.time())
    authenticator = Authenticator(port.node, clock)
    connection = connect()
    for _ in range(4 * ETCD_TOKEN_TTL_S // ETCD_TOKEN_IDLE_S):
        await authenticator.authenticate("KV.Put", token, connection)
        clock.return_value += ETCD_TOKEN_IDLE_S / 2
    clock.return_value += ETCD_TOKEN_IDLE_S
    await expect_error(authenticator.authenticate("KV.Put", token, connection))

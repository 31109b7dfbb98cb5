"""What clients without a user cannot do to the users of a secured port."""

import asyncio
import time

from dkv.etcd.auth.authenticator import WITHOUT_USER, Users
from dkv.etcd.call import Message
from dkv.etcd.dispatcher import Caller, Dispatcher
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.transport.connection import Connection
from dkv.limits import ETCD_MAX_LOGINS, ETCD_TOKEN_TTL_S
from tests.support.etcd.handlers import Calling, OneRequest, connections_of, error_of, with_port
from tests.unit.dkv.etcd.test_logins import cheap_hash


async def secured(port: Calling) -> Dispatcher:
    port.node.settings = port.node.settings._replace(keys=("", "", ""), token_key="00")
    await port.kv.access_user("web", "writer", cheap_hash("sesame"))
    return Dispatcher(port.node)


async def serve(
    dispatcher: Dispatcher,
    connection: Connection,
    method: str,
    exchange: OneRequest,
    token: str = "",
) -> Message:
    await dispatcher.serve(METHODS[method], Caller(connection, token, "", None, False), exchange)
    return exchange.responses.get_nowait()


async def log_in(
    dispatcher: Dispatcher, host: str, password: str, connection: Connection | None = None
) -> str:
    connection = connection or connections_of(dispatcher.budgets).open(host)
    exchange = OneRequest(name="web", password=password)
    return str((await serve(dispatcher, connection, "Auth.Authenticate", exchange))["token"])


@with_port
async def test_no_request_is_read_before_its_sender_is_authenticated(port: Calling) -> None:
    dispatcher = await secured(port)
    connection = connections_of(dispatcher.budgets).open()
    for method in METHODS.keys() - WITHOUT_USER:
        for token in ("", "wrong"):
            exchange = OneRequest()
            await error_of(serve(dispatcher, connection, method, exchange, token))
            assert not exchange.is_read, method


@with_port
async def test_only_a_successful_login_moves_a_connection_to_a_user(port: Calling) -> None:
    dispatcher = await secured(port)
    connection = connections_of(dispatcher.budgets).open()
    await serve(dispatcher, connection, "Cluster.MemberList", OneRequest())
    await error_of(log_in(dispatcher, "", "wrong", connection))
    assert connection.account.budget is dispatcher.budgets.unauthenticated
    await log_in(dispatcher, "", "sesame", connection)
    assert connection.account.budget is dispatcher.budgets.of("web")


@with_port
async def test_a_flood_of_logins_keeps_out_no_other_connection_of_its_host(port: Calling) -> None:
    dispatcher = await secured(port)
    await port.kv.access_user("web", "writer", cheap_hash("sesame", 1, 1 << 20))
    attacker = connections_of(dispatcher.budgets).open("10.0.0.1")
    flood = [error_of(log_in(dispatcher, "", "x", attacker)) for _ in range(2 * ETCD_MAX_LOGINS)]
    *errors, token = await asyncio.gather(*flood, log_in(dispatcher, "10.0.0.1", "sesame"))
    assert token
    assert (8, "etcdserver: too many requests") in errors


@with_port
async def test_a_token_is_in_use_while_its_stream_is_open(port: Calling) -> None:
    """Go's client 3.4 does not log in again for a watch that it resumes."""
    token = await log_in(await secured(port), "10.0.0.1", "sesame")
    now_s = [time.time()]
    users = Users(port.node, lambda: now_s[0])
    for _ in range(2):
        async with users.admit("Watch.Watch", token, None) as (name, kv):
            port.clients.append(kv)
            now_s[0] += 2 * ETCD_TOKEN_TTL_S
        assert name == "web"

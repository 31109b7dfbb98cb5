"""What clients without a user cannot do to the users of a secured port."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dkv.cli.etcd.call import Message
from dkv.cli.etcd.connection import Connection, Connections
from dkv.cli.etcd.dispatcher import Caller, Dispatcher
from dkv.cli.etcd.methods import METHODS
from dkv.cli.etcd.users import Users
from dkv.limits import ETCD_ABANDONED_BYTES_MAX, ETCD_LOGINS_MAX, ETCD_TOKEN_S
from tests.unit.cli.etcd.calling import Calling, error_of, with_port
from tests.unit.cli.etcd.test_logins import cheap_hash


class From(asyncio.Transport):
    """A socket of a client at `host`."""

    def __init__(self, host: str) -> None:
        super().__init__({"peername": (host, 1)})

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


async def secured(port: Calling) -> Dispatcher:
    port.node.settings = port.node.settings._replace(keys=("", "", ""), token_key="00")
    await port.kv.access_user("web", "writer", cheap_hash("sesame"))
    return Dispatcher(port.node)


def one_place() -> Connections:
    return Connections(1, lambda _connection, _is_http2: asyncio.Protocol())


async def log_in(dispatcher: Dispatcher, host: str, password: str) -> str:
    connection, replies = Connection(one_place()), asyncio.Queue[Message]()
    connection.connection_made(From(host))
    caller, request = Caller(connection, "", "", None, False), {"name": "web", "password": password}
    await dispatcher.serve(METHODS["Auth.Authenticate"], caller, request, 0, replies.put)
    return str(replies.get_nowait()["token"])


@asynccontextmanager
async def unread_reply(
    dispatcher: Dispatcher, connection: Connection | None, size: int = 0
) -> AsyncIterator[None]:
    """A stranger asks for the members, never reads the reply, and leaves after the block."""
    assert connection is not None
    is_sending = asyncio.Event()

    async def send(_reply: Message) -> None:
        is_sending.set()
        await asyncio.Future()

    caller = Caller(connection, "", "", None, False)
    serving = dispatcher.serve(METHODS["Cluster.MemberList"], caller, {}, size, send)
    call = asyncio.create_task(serving)
    await is_sending.wait()
    try:
        yield
    finally:
        call.cancel()
        await asyncio.wait([call])


@with_port
async def test_a_call_without_a_user_keeps_no_place(port: Calling) -> None:
    dispatcher, connections = await secured(port), one_place()
    async with unread_reply(dispatcher, connections.open()):
        assert connections.open() is not None


@with_port
async def test_large_requests_that_strangers_abandon_stop_nobody(port: Calling) -> None:
    dispatcher = await secured(port)
    async with unread_reply(dispatcher, one_place().open(), ETCD_ABANDONED_BYTES_MAX):
        pass
    assert await log_in(dispatcher, "10.0.0.1", "sesame")


@with_port
async def test_a_flood_of_logins_stops_no_other_host(port: Calling) -> None:
    dispatcher = await secured(port)
    await port.kv.access_user("web", "writer", cheap_hash("sesame", 1, 1 << 20))
    flood = [error_of(log_in(dispatcher, "10.0.0.6", "x")) for _ in range(2 * ETCD_LOGINS_MAX)]
    *errors, token = await asyncio.gather(*flood, log_in(dispatcher, "10.0.0.1", "sesame"))
    assert token
    assert (8, "etcdserver: too many requests") in errors


@with_port
async def test_a_token_is_in_use_while_its_stream_is_open(port: Calling) -> None:
    """Go's client 3.4 does not log in again for a watch that it resumes."""
    token, now_s = await log_in(await secured(port), "10.0.0.1", "sesame"), [time.time()]
    users = Users(port.node, lambda: now_s[0])
    for _ in range(2):
        async with users.admit("Watch.Watch", token, None) as (name, kv):
            port.clients.append(kv)
            now_s[0] += 2 * ETCD_TOKEN_S
        assert name == "web"

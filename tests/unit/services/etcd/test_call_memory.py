"""Only a call that has proved a user is charged to the users' memory."""

import asyncio
import time
from unittest.mock import patch

import pytest

from dkv._limits import KIB
from dkv._protocol import ops
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.dispatcher import Dispatcher
from dkv_services.etcd.limits import ETCD_TOKEN_IDLE_S, ETCD_TOKEN_TTL_S
from dkv_services.etcd.memory import MemoryAccount
from dkv_services.etcd.transport.connection import CALL_BYTES
from tests.support.etcd import raw
from tests.support.etcd.handlers import PortFixture, with_port
from tests.support.etcd.secured_port import secured_port
from tests.support.etcd.wired_clients import WiredClient, WiredPort, wired_port
from tests.support.waiting import async_wait_until

_JSON = {"content-type": "application/json"}
_UNPROVED_CALLS = {
    "public method": raw.header_block("Auth.AuthStatus"),
    "no credential": raw.header_block("KV.Put"),
    "invalid token": raw.header_block("KV.Put", token="wrong"),
    "invalid header": raw.header_block("KV.Put", **{"grpc-timeout": "soon"}),
    "JSON": raw.header_block("KV.Put", **_JSON, **{":path": "/v3/auth/status"}),
    "unknown path": raw.header_block("KV.Put", **_JSON, **{":path": "/unknown"}),
    "wrong verb": raw.header_block("KV.Put", **_JSON, **{":path": "/v3/kv/put", ":method": "PUT"}),
}


@pytest.mark.parametrize("kind", _UNPROVED_CALLS)
def test_unproved_call_on_a_users_connection_takes_none_of_the_users_memory(kind: str) -> None:
    @with_port
    async def scenario(port: PortFixture) -> None:
        async with wired_port(port) as etcd:
            proxy = await etcd.connect("app")
            with patch("dkv_services.etcd.transport.http2._UNUSED_BODY_TIMEOUT_S", None):
                proxy.begin(_UNPROVED_CALLS[kind], bytes(2))
                await etcd.settle()
            assert etcd.users.used_bytes == 0
            assert etcd.unauthenticated.used_bytes >= CALL_BYTES

    scenario()


@with_port
async def test_public_call_over_http1_takes_none_of_the_users_memory(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        client = WiredClient(etcd.connections, preface=b"")
        token = etcd.tokens["app"].encode()
        client.send(b"POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nAuthorization: %b\r\n\r\n" % token)
        client.send(b"POST /v3/auth/status HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\n")
        await async_wait_until(lambda: b"HTTP/1.1" in client.socket.output, "the first call ends")
        await etcd.settle()
        assert client.connection.account.pool is etcd.users
        assert etcd.users.used_bytes < CALL_BYTES <= etcd.unauthenticated.used_bytes


@with_port
async def test_certificate_without_a_user_takes_none_of_the_users_memory(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        proxy = await etcd.connect("app", common_name="proxy")
        proxy.begin(raw.header_block("KV.Put"), (200 * KIB).to_bytes(5) + bytes(100 * KIB))
        await async_wait_until(
            lambda: etcd.unauthenticated.used_bytes > 100 * KIB, "the request is charged"
        )
        assert etcd.users.used_bytes == 0


@with_port
async def test_flood_of_unproved_calls_spares_the_other_calls_of_a_proxy(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        etcd.unauthenticated.limit_bytes = 20 * CALL_BYTES
        token = etcd.tokens["app"]
        proxy = await etcd.connect("app")
        watch = proxy.call("Watch.Watch", token, create_request={"key": b"w"})
        health = proxy.call("Health.Watch", token)
        direct = WiredClient(etcd.connections)
        login = direct.begin(raw.header_block("Auth.Authenticate"))
        flood = [proxy.begin(_UNPROVED_CALLS["public method"]) for _ in range(100)]
        put = proxy.call("KV.Put", token, key=b"k", value=bytes(500 * KIB))
        assert await proxy.status(put) == 0
        assert await proxy.status(proxy.call("Auth.AuthStatus")) == 0
        assert await proxy.status(flood[0]) == "reset"
        assert proxy.statuses.keys().isdisjoint((watch, health))
        credentials = raw.encode_request("Auth.Authenticate", {"name": "web", "password": "sesame"})
        direct.send(raw.frame(raw.DATA, raw.END_STREAM, login, credentials))
        assert await direct.status(login) == 0


@with_port
async def test_logins_through_a_proxy_survive_a_direct_flood(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        etcd.unauthenticated.limit_bytes = 100 * CALL_BYTES
        proxy = await etcd.connect("app")

        async def flood(connections: int) -> None:
            for _ in range(connections):
                client = WiredClient(etcd.connections)
                for _ in range(5):
                    client.begin(_UNPROVED_CALLS["public method"])
                await etcd.settle()

        await flood(16)
        logins = [proxy.begin(raw.header_block("Auth.Authenticate")) for _ in range(8)]
        await flood(5)
        credentials = raw.encode_request("Auth.Authenticate", {"name": "web", "password": "sesame"})
        for login in logins:
            proxy.send(raw.frame(raw.DATA, raw.END_STREAM, login, credentials))
        assert [await proxy.status(login) for login in logins] == [0] * 8


@with_port
async def test_call_on_an_open_port_waits_for_its_token_in_the_users_memory(
    port: PortFixture,
) -> None:
    async with secured_port(port, is_open=True) as secured:
        etcd = WiredPort(secured.node.singleton(Dispatcher), {})
        client = await etcd.connect()
        is_checked = asyncio.Event()
        with patch.object(secured.node.singleton(Authenticator), "refresh", is_checked.wait):
            put = client.call("KV.Put", "from before auth disable", key=b"k", value=b"v")
            await etcd.settle()
            assert etcd.unauthenticated.used_bytes == 0
            is_checked.set()
            assert await client.status(put) == 0
        client.connection.abort()
        await etcd.settle()


@with_port
async def test_revoked_client_keeps_none_of_the_users_memory(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        revoked = await etcd.connect(common_name="web")
        revoked.begin(raw.header_block("KV.Put"))
        await etcd.settle()
        # An incomplete frame is charged to the connection, and not to any call.
        revoked.send(raw.frame(raw.HEADERS, 0, 99, raw.header_block("KV.Put"))[:-1])
        honest = await etcd.connect("app")
        assert etcd.users.used_bytes > CALL_BYTES
        await port.kv.execute(ops.AccessRevoke("web", serial=1_000, until=2**40))
        await etcd.node.singleton(Authenticator).refresh()
        await async_wait_until(lambda: not etcd.users.used_bytes, "the memory is returned")
        assert revoked.connection.account.pool is etcd.unauthenticated
        assert honest.connection.account.pool is etcd.users


@with_port
async def test_proxy_stays_authenticated_when_its_latest_user_is_deleted(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        proxy = await etcd.connect("app")
        proxy.begin(raw.header_block("KV.Put", token=etcd.tokens["app"]))
        proxy.begin(raw.header_block("KV.Put", token=etcd.tokens["web"]))
        await etcd.settle()
        await port.kv.access.user_delete("web")
        await etcd.node.singleton(Authenticator).refresh()
        await async_wait_until(lambda: etcd.users.used_bytes == CALL_BYTES, "one call has moved")
        MemoryAccount(etcd.unauthenticated).charge(etcd.unauthenticated.limit_bytes + 1)
        assert not proxy.connection.is_closing()


@with_port
async def test_expired_token_keeps_the_users_memory_only_for_a_stream(port: PortFixture) -> None:
    async with wired_port(port) as etcd:
        idle, watcher = await etcd.connect("web"), await etcd.connect("app")
        idle.begin(raw.header_block("KV.Put", token=etcd.tokens["web"]))
        watcher.call("Watch.Watch", etcd.tokens["app"], create_request={"key": b"k"})
        await etcd.settle()
        later_s = time.time() + ETCD_TOKEN_TTL_S + ETCD_TOKEN_IDLE_S
        etcd.node.singleton(Authenticator).clock = lambda: later_s
        await async_wait_until(
            lambda: idle.connection.account.pool is etcd.unauthenticated, "the connection has moved"
        )
        assert watcher.connection.account.pool is etcd.users

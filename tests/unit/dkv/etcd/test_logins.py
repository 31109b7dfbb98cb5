"""Passwords, tokens, and the clients that act for users."""

import asyncio
import threading
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from nacl.pwhash import argon2id
from nacl.signing import SigningKey

from dkv.client import AsyncClient
from dkv.etcd.auth.passwords import _THREADS, Login, PasswordChecker, hash_password
from dkv.etcd.auth.tokens import Tokens
from dkv.etcd.auth.user_clients import UserClients
from dkv.etcd.errors import EtcdError
from dkv.kv.access import Access, User
from dkv.limits import (
    ETCD_MAX_LOGINS,
    ETCD_MAX_TOKENS_IN_USE,
    ETCD_MAX_USER_CLIENTS,
    ETCD_SPARE_CLIENTS,
    ETCD_TOKEN_IDLE_S,
    ETCD_TOKEN_TTL_S,
    KIB,
    MAX_PASSWORD_BYTES,
    MAX_PASSWORD_MEMORY_BYTES,
    MAX_PASSWORD_PASSES,
)

WEB = User("web.1", "writer", "a hash", 7, "admin", 7)
KEY = SigningKey(bytes(32))
PUBLIC_KEY = bytes(KEY.verify_key)
ACCESS = Access(
    False, {}, (), [WEB, WEB._replace(name="root")], dict.fromkeys((WEB.name, "root"), PUBLIC_KEY)
)


def fits(password: str, hashed: str) -> bool:
    return asyncio.run(PasswordChecker().fits(password, hashed))


def cheap_hash(password: str, passes: int = 1, memory_bytes: int = 8 * KIB) -> str:
    return argon2id.str(password.encode(), passes, memory_bytes).decode()


def test_only_its_password_fits_a_hash() -> None:
    hashed = hash_password("sésame")
    assert [fits(each, hashed) for each in ("sésame", "sesame", "", "\ud800")] == [
        True,
        *[False] * 3,
    ]
    assert not any(fits(each, each) for each in ("", "plain", hashed[:-9], hashed))


def test_a_password_or_hash_that_costs_too_much_never_fits() -> None:
    longest = "x" * MAX_PASSWORD_BYTES
    assert fits(longest, cheap_hash(longest, MAX_PASSWORD_PASSES))
    assert not fits(longest + "x", cheap_hash(longest + "x"))
    assert not fits("x", cheap_hash("x", MAX_PASSWORD_PASSES + 1))
    assert not fits("x", cheap_hash("x", 1, MAX_PASSWORD_MEMORY_BYTES + KIB))


def test_too_many_logins_at_once_are_refused() -> None:
    async def log_in() -> None:
        checker = PasswordChecker()
        hashed = cheap_hash("x")
        # Keep the threads busy. From Python 3.14 on, a login whose check is done at once ends
        # without giving way to the others, and would make room for the last.
        free = threading.Event()
        for _ in range(_THREADS):
            checker._threads.submit(free.wait)
        logins = [
            checker.fits("x", hashed, Login(attempts=n))
            for n in range(_THREADS + ETCD_MAX_LOGINS + 1)
        ]
        answers = asyncio.gather(*logins, return_exceptions=True)
        asyncio.get_running_loop().call_soon(free.set)  # after the first step of each login
        *first, last = await answers
        assert (set(first), str(last)) == ({True}, "etcdserver: too many requests")
        assert await checker.fits("x", hashed)

    asyncio.run(log_in())


def test_a_token_holds_only_for_its_user_and_password() -> None:
    token = Tokens(b"key").issue(WEB, KEY, 0)
    other_port = Tokens(b"another key")
    assert other_port.verify(token, ACCESS, 1) == (WEB, False)
    assert other_port.verify(token, ACCESS.set_user(WEB.name, "reader", None, "admin", 8), 1)
    for password in ("another", ""):
        assert not other_port.verify(token, ACCESS.set_user(WEB.name, "writer", password, "", 7), 1)
    longer = token.replace(f".{ETCD_TOKEN_TTL_S}.", ".99999.")
    for forged in (token.replace(WEB.name, "root"), longer, token[:-1], "root.x.é", "root..", "."):
        assert not other_port.verify(forged, ACCESS, 1)


def test_a_token_ends_when_it_is_old_and_not_in_use() -> None:
    port = Tokens(b"key")
    token = port.issue(WEB, KEY, 0)
    assert not Tokens(b"key").verify(token, ACCESS, ETCD_TOKEN_TTL_S + 1)
    for pauses in range(3):
        assert port.verify(token, ACCESS, ETCD_TOKEN_TTL_S + pauses * ETCD_TOKEN_IDLE_S)
    assert not port.verify(token, ACCESS, ETCD_TOKEN_TTL_S + 3 * ETCD_TOKEN_IDLE_S + 1)


def test_the_use_of_the_oldest_of_too_many_tokens_is_forgotten() -> None:
    port = Tokens(b"key")
    first, second = (port.issue(WEB, KEY, at) for at in range(2))
    for token in (first, second, *map(str, range(ETCD_MAX_TOKENS_IN_USE - 1))):
        port.note_use(token, ETCD_TOKEN_TTL_S)
    assert not port.verify(first, ACCESS, ETCD_TOKEN_TTL_S + 2)
    assert port.verify(second, ACCESS, ETCD_TOKEN_TTL_S + 2)


def test_a_legacy_token_needs_a_password_and_the_clusters_key() -> None:
    port = Tokens(b"key")
    token = port.issue_legacy(WEB, 0)
    assert port.verify(token, ACCESS, 1, allow_legacy=True) == (WEB, True)
    assert not port.verify(token, ACCESS, 1)
    assert not Tokens(b"another key").verify(token, ACCESS, 1, allow_legacy=True)
    access = ACCESS.set_user("kube", "admin", None, "admin", 8)
    assert not port.verify(port.issue_legacy(access.users["kube"], 0), access, 1, allow_legacy=True)


def test_only_the_password_gives_the_signing_key() -> None:
    user = WEB._replace(password=cheap_hash("sesame"))

    def derive(password: str, token_key: bytes | None) -> SigningKey | None:
        return asyncio.run(PasswordChecker().signing_key(password, user, token_key))

    key = derive("sesame", None)
    assert key is not None
    assert b64encode(bytes(key)).decode().rstrip("=") not in user.password
    assert derive("sesame", bytes(key.verify_key)) == key
    for wrong in ("", "sesam", user.password):
        assert derive(wrong, None) is None
        assert derive(wrong, bytes(key.verify_key)) is None


def test_clients_are_shared_limited_and_closed_when_idle() -> None:
    async def lend() -> None:
        clients = UserClients(AsyncClient("127.0.0.1:1", insecure=True))
        with ExitStack() as calls:
            serials = range(ETCD_MAX_USER_CLIENTS - 1)
            busy = [calls.enter_context(clients.lend("web", serial)) for serial in serials]
            with clients.lend("anna", 0) as anna:
                with pytest.raises(EtcdError, match="too many requests"), clients.lend("anna", 1):
                    pass
                with clients.lend("anna", 0) as again:
                    assert again is anna
            with clients.lend("bert", 0) as bert:
                pass
            clients.close_idle()
            assert [await is_closed(each) for each in (anna, bert)] == [True, False]
            clients.close_idle()
            assert [await is_closed(each) for each in (bert, busy[0])] == [True, False]

    async def is_closed(kv: AsyncClient) -> bool:
        for _ in range(3):
            await asyncio.sleep(0)
        return kv._engine.is_closed

    asyncio.run(lend())


def test_other_hosts_names_and_connections_overtake_a_flood_of_logins() -> None:
    flood = [Login("proxy", "web")] * 30 + [Login("proxy", f"u{n}", 1) for n in range(30)]
    honest = [Login("proxy", "root"), Login("elsewhere", "web", 5)]
    started: list[Login] = []

    async def log_in(checker: PasswordChecker, login: Login) -> None:
        await checker._run(lambda _typed: started.append(login), "x", login)

    async def run() -> None:
        checker = PasswordChecker()
        checker._threads = ThreadPoolExecutor(1)  # so that checks run in the order of their start
        await asyncio.gather(*[log_in(checker, login) for login in flood + honest])

    asyncio.run(run())
    assert started[_THREADS : _THREADS + 2] == honest


def test_a_user_with_many_certificates_leaves_clients_for_others_and_admins() -> None:
    clients = UserClients(AsyncClient("127.0.0.1:1", insecure=True))
    with ExitStack() as calls:
        for serial in range(ETCD_MAX_USER_CLIENTS):
            calls.enter_context(clients.lend("web", serial))
        for number in range(ETCD_SPARE_CLIENTS):
            calls.enter_context(clients.lend(f"user{number}", 0))
        with pytest.raises(EtcdError, match="too many requests"):
            calls.enter_context(clients.lend("late", 0))
        calls.enter_context(clients.lend("root", 0, is_admin=True))

"""Passwords, auth tokens, and the pool of per-user clients.

The etcd API forwards each user's calls to the node through a dkv client, which is pooled by user
name and certificate serial number. A token is signed with a key that is derived from the user's
password.
"""

import asyncio
import threading
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from nacl.signing import SigningKey

from dkv._limits import KIB
from dkv._protocol import ops
from dkv._protocol.access import User
from dkv.client import AsyncClient
from dkv_actors.core.kv.access import Access, apply_change
from dkv_actors.core.messages.payloads import TRUSTED_CALLER
from dkv_services.etcd.auth import passwords
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.auth.caller import DelegatedIdentity
from dkv_services.etcd.auth.passwords import _THREADS, Login, PasswordChecker, hash_password
from dkv_services.etcd.auth.tokens import Tokens
from dkv_services.etcd.auth.user_clients import UserClients
from dkv_services.etcd.errors import UNAUTHENTICATED, EtcdError
from dkv_services.etcd.limits import (
    ETCD_MAX_LOGINS,
    ETCD_MAX_TOKENS_IN_USE,
    ETCD_MAX_USER_CLIENTS,
    ETCD_SPARE_CLIENTS,
    ETCD_TOKEN_IDLE_S,
    ETCD_TOKEN_TTL_S,
    MAX_PASSWORD_BYTES,
    MAX_PASSWORD_MEMORY_BYTES,
    MAX_PASSWORD_PASSES,
)
from dkv_services.etcd.port_client import PortClient
from tests.support.etcd.handlers import PortFixture, expect_error, with_port
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import connect, secured_port
from tests.support.waiting import async_wait_until

KEY = SigningKey(bytes(32))
PUBLIC_KEY = bytes(KEY.verify_key)
WEB_USER = User("web.1", ("writer",), "a hash", 7, "admin", 7, PUBLIC_KEY)
ACCESS = Access([WEB_USER, replace(WEB_USER, name="root")])


def password_matches(password: str, password_hash: str) -> bool:
    return asyncio.run(PasswordChecker().verify(password, password_hash))


@pytest.mark.ci
def test_only_correct_password_matches_hash() -> None:
    password_hash = hash_password("sésame")
    assert password_matches("sésame", password_hash)
    assert not any(
        password_matches(password, password_hash) for password in ("sesame", "", "\ud800")
    )
    assert not any(
        password_matches(text, text) for text in ("", "plain", password_hash[:-9], password_hash)
    )


@pytest.mark.ci
def test_overlong_password_or_expensive_hash_never_matches() -> None:
    longest = "x" * MAX_PASSWORD_BYTES
    assert password_matches(longest, cheap_hash(longest, MAX_PASSWORD_PASSES))
    assert not password_matches(longest + "x", cheap_hash(longest + "x"))
    assert not password_matches("x", cheap_hash("x", MAX_PASSWORD_PASSES + 1))
    assert not password_matches("x", cheap_hash("x", 1, MAX_PASSWORD_MEMORY_BYTES + KIB))


def test_too_many_concurrent_logins_are_rejected() -> None:
    async def log_in() -> None:
        checker = PasswordChecker()
        password_hash = cheap_hash("0")
        # Keep the threads busy. A login whose check finishes immediately does not yield to the
        # other logins, and would free a queue slot for the last login.
        release_threads = threading.Event()
        for _ in range(_THREADS):
            checker._threads.submit(release_threads.wait)
        logins = [
            checker.verify(str(n), password_hash, Login(attempts=n))
            for n in range(_THREADS + ETCD_MAX_LOGINS + 1)
        ]
        results = asyncio.gather(*logins, return_exceptions=True)
        # The callback runs after all logins have queued.
        asyncio.get_running_loop().call_soon(release_threads.set)
        *first, last = await results
        assert first == [True] + (len(first) - 1) * [False]
        assert str(last) == "etcdserver: too many requests"
        assert await checker.verify("0", password_hash)

    asyncio.run(log_in())


@contextmanager
def held_checks() -> Iterator[tuple[threading.Event, list[bytes]]]:
    """Make password checks wait for the event, and list the passwords that they receive."""
    release = threading.Event()
    checked: list[bytes] = []

    def hold(
        check: Callable[..., object], password: bytes, *args: object, **arguments: object
    ) -> object:
        checked.append(password)
        release.wait()
        return check(password, *args, **arguments)

    checks = {name: getattr(passwords, name) for name in ("_verify", "_derive_signing_key")}
    with patch.multiple(
        passwords, **{name: partial(hold, check) for name, check in checks.items()}
    ):
        try:
            yield release, checked
        finally:
            release.set()


@pytest.mark.parametrize("is_known", [True, False])
def test_equal_logins_from_one_host_share_a_check(is_known: bool) -> None:
    user = replace(WEB_USER, password=cheap_hash("sesame"))
    checker = PasswordChecker()

    def log_in(password: str, login: Login, user: User = user) -> Awaitable[object]:
        if is_known:
            return checker.derive_signing_key(password, user, login)
        return checker.verify(password, user.password, login)

    async def run() -> None:
        with held_checks() as (release, checked):
            same = [log_in("sesame", Login("a", "web", n)) for n in range(2 * ETCD_MAX_LOGINS)]
            others = [
                log_in("wrong", Login("a", "web")),
                log_in("sesame", Login("b", "web")),
                log_in("sesame", Login("a", "other")),
                log_in("sesame", Login("a", "web"), replace(user, password=cheap_hash("new"))),
            ]
            results = asyncio.gather(*same, *others)
            asyncio.get_running_loop().call_soon(release.set)
            await results
            assert len(checked) == 1 + len(others)
            await log_in("sesame", Login("a", "web"))  # No result is kept.
            assert len(checked) == 2 + len(others)
        assert not checker._joinable

    asyncio.run(run())


def test_shared_check_is_dropped_only_when_all_its_callers_have_left() -> None:
    checker = PasswordChecker()
    password_hash = cheap_hash("kept")

    def start(password: str) -> asyncio.Task[bool]:
        return asyncio.create_task(checker.verify(password, password_hash))

    async def run() -> None:
        with held_checks() as (release, checked):
            leaving = [start(f"running {number}") for number in range(_THREADS)]
            leaving += [start("dropped"), start("dropped"), start("kept")]
            staying = start("kept")
            await asyncio.sleep(0)
            for login in leaving:
                login.cancel()
            await asyncio.wait(leaving)
            release.set()
            assert await staying
            await async_wait_until(lambda: not checker._joinable, "no password is kept")
            assert b"dropped" not in checked

    asyncio.run(run())


@pytest.mark.parametrize(
    ("guesses", "check_count"),
    [
        ("right old right old right", 1),
        ("right wrong1 wrong2 right", 2),
        ("right cancelled1 cancelled2 right", 2),
        ("right wrong1 cancelled2 right", 2),
        ("right cancelled1 cancelled1 right", 2),
        ("right finished1 finished2 right", 2),
    ],
)
def test_only_the_two_latest_checks_can_be_joined(guesses: str, check_count: int) -> None:
    """Otherwise, a right guess would stand out from any number of unhashed wrong ones."""
    checker = PasswordChecker()
    release = threading.Event()
    checked: list[bytes] = []

    def check(password: bytes) -> None:
        checked.append(password)
        if not password.startswith(b"finished"):
            release.wait()

    def start(password: str, name: str = "ada") -> asyncio.Task[None]:
        return asyncio.create_task(checker._run(check, password, Login(name=name), "hash"))

    async def run() -> None:
        logins = [] if "finished" in guesses else [start("", str(n)) for n in range(_THREADS)]
        for guess in guesses.split():
            logins.append(start(guess))
            await asyncio.sleep(0)
            if guess.startswith("cancelled"):
                logins[-1].cancel()
            if guess.startswith(("cancelled", "finished")):
                await asyncio.wait([logins.pop()])
        release.set()
        await asyncio.gather(*logins)

    asyncio.run(run())
    assert checked.count(b"right") == check_count
    assert not checker._joinable


@pytest.mark.parametrize("method", ["verify", "derive_signing_key"])
def test_old_password_does_not_join_its_check_from_before_a_change(method: str) -> None:
    checker = PasswordChecker()

    def log_in(password_hash: str) -> Awaitable[object]:
        user = replace(WEB_USER, password=password_hash, token_key=b"")
        return getattr(checker, method)("old", password_hash if method == "verify" else user)

    async def run() -> list[object]:
        with held_checks() as (release, _checked):
            logins = asyncio.gather(log_in(cheap_hash("old")), log_in(cheap_hash("new")))
            asyncio.get_running_loop().call_soon(release.set)
            return await logins

    before, after = asyncio.run(run())
    assert before
    assert not after


def test_new_hashes_are_never_shared() -> None:
    async def run() -> list[str | None]:
        checker = PasswordChecker()
        return await asyncio.gather(*(checker.hash_for_etcd("same") for _ in range(2)))

    with patch.object(passwords, "_BCRYPT_COST", passwords._BCRYPT_MIN_COST):
        assert len(set(asyncio.run(run()))) == 2


def test_full_queue_rejects_a_right_guess_like_a_wrong_one() -> None:
    """Otherwise, guesses could be compared with a waiting login's password without any hashing."""
    checker = PasswordChecker()
    verify = partial(checker.verify, password_hash=cheap_hash("0"))

    async def run() -> None:
        with held_checks() as (release, _checked):
            logins = asyncio.gather(*(verify(str(n)) for n in range(_THREADS + ETCD_MAX_LOGINS)))
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(release.set)
            for guess in "wrong", "0":
                with pytest.raises(EtcdError, match="too many requests"):
                    await verify(guess, login=Login(attempts=1))
            await logins

    asyncio.run(run())


@with_port
async def test_first_logins_with_a_password_share_the_write_of_its_key(port: PortFixture) -> None:
    """After a password has changed, jetcd logs in once for each of its watches."""
    await port.kv.access.user_add("web", cheap_hash("sesame"))
    async with secured_port(port) as etcd:
        authenticator = etcd.node.singleton(Authenticator)
        with patch.object(etcd.node.kv, "execute", wraps=etcd.node.kv.execute) as execute:
            await asyncio.gather(*(authenticator.log_in("web", "sesame", "a") for _ in range(20)))
    assert sum(type(call.args[0]) is ops.AccessTokenKey for call in execute.call_args_list) == 1
    assert not authenticator._token_key_writes


def after(change: ops.AccessUnassign | ops.AccessPassword) -> Access:
    return apply_change(ACCESS, change, TRUSTED_CALLER, 7)


def test_token_is_valid_only_for_its_user_and_password() -> None:
    token = Tokens().issue(WEB_USER, KEY, 0)
    other_issuer = Tokens()
    assert other_issuer.verify(token, ACCESS, 1) == WEB_USER
    assert other_issuer.verify(token, after(ops.AccessUnassign(WEB_USER.name, "writer")), 1)
    for password in ("another", ""):
        assert not other_issuer.verify(token, after(ops.AccessPassword(WEB_USER.name, password)), 1)
    longer = token.replace(f".{ETCD_TOKEN_TTL_S}.", ".99999.")
    for forged in (
        token.replace(WEB_USER.name, "root"),
        longer,
        token[:-1],
        "root.x.é",
        "root..",
        ".",
    ):
        assert not other_issuer.verify(forged, ACCESS, 1)


def test_token_expires_only_when_old_and_idle() -> None:
    issuer = Tokens()
    token = issuer.issue(WEB_USER, KEY, 0)
    assert not Tokens().verify(token, ACCESS, ETCD_TOKEN_TTL_S + 1)
    for pauses in range(3):
        assert issuer.verify(token, ACCESS, ETCD_TOKEN_TTL_S + pauses * ETCD_TOKEN_IDLE_S)
    assert not issuer.verify(token, ACCESS, ETCD_TOKEN_TTL_S + 3 * ETCD_TOKEN_IDLE_S + 1)


def test_least_recently_used_token_loses_its_extension() -> None:
    """A token that is in use stays valid beyond its TTL, but only so many tokens are tracked."""
    issuer = Tokens()
    first, second = (issuer.issue(WEB_USER, KEY, now_s) for now_s in range(2))
    for token in (first, second, *map(str, range(ETCD_MAX_TOKENS_IN_USE - 1))):
        issuer.record_use(token, ETCD_TOKEN_TTL_S)
    assert not issuer.verify(first, ACCESS, ETCD_TOKEN_TTL_S + 2)
    assert issuer.verify(second, ACCESS, ETCD_TOKEN_TTL_S + 2)


def test_signing_key_requires_correct_password() -> None:
    user = replace(WEB_USER, password=cheap_hash("sesame"))

    def derive(password: str, token_key: bytes) -> SigningKey | None:
        return asyncio.run(
            PasswordChecker().derive_signing_key(password, replace(user, token_key=token_key))
        )

    key = derive("sesame", b"")
    assert key is not None
    assert b64encode(bytes(key)).decode().rstrip("=") not in user.password
    assert derive("sesame", bytes(key.verify_key)) == key
    for wrong in ("", "sesam", user.password):
        assert derive(wrong, b"") is None
        assert derive(wrong, bytes(key.verify_key)) is None


def test_clients_are_shared_limited_and_closed_when_idle() -> None:
    async def use_clients() -> None:
        clients = UserClients(PortClient("127.0.0.1:1", insecure=True))
        with ExitStack() as calls:
            serials = range(ETCD_MAX_USER_CLIENTS - 1)
            busy = [
                calls.enter_context(clients.acquire(DelegatedIdentity("web", serial)))
                for serial in serials
            ]
            with clients.acquire(DelegatedIdentity("anna", 0)) as anna:
                with (
                    pytest.raises(EtcdError, match="too many requests"),
                    clients.acquire(DelegatedIdentity("anna", 1)),
                ):
                    pass
                with clients.acquire(DelegatedIdentity("anna", 0)) as same_client:
                    assert same_client is anna
            with clients.acquire(DelegatedIdentity("bert", 0)) as bert:
                pass
            # Each call closes the clients that have not been used since the previous call.
            clients.close_idle()
            assert [await is_closed(client) for client in (anna, bert)] == [True, False]
            clients.close_idle()
            assert [await is_closed(client) for client in (bert, busy[0])] == [True, False]

    async def is_closed(kv: AsyncClient) -> bool:
        for _ in range(3):
            await asyncio.sleep(0)
        return kv._engine.is_closed

    asyncio.run(use_clients())


def test_other_hosts_names_and_connections_overtake_a_flood_of_logins() -> None:
    # A `Login` is the client's host, the user name, and the number of failed or pending logins on
    # its connection.
    flood = [Login("proxy", "web")] * 30 + [Login("proxy", f"u{n}", 1) for n in range(30)]
    honest = [Login("proxy", "root"), Login("elsewhere", "web", 5)]
    started: list[Login] = []

    async def log_in(checker: PasswordChecker, login: Login) -> None:
        await checker._run(lambda _password: started.append(login), "x", login, subject=object())

    async def run() -> None:
        checker = PasswordChecker()
        checker._threads = ThreadPoolExecutor(1)  # Makes the checks run in scheduling order.
        await asyncio.gather(*[log_in(checker, login) for login in flood + honest])

    asyncio.run(run())
    assert started[_THREADS : _THREADS + 2] == honest


def test_shared_check_has_the_priority_of_its_best_login() -> None:
    started: list[bytes] = []

    async def run() -> None:
        checker = PasswordChecker()
        checker._threads = ThreadPoolExecutor(1)
        logins = [*((str(n), 1) for n in range(10)), ("sesame", 2), ("sesame", 0)]
        await asyncio.gather(
            *(checker._run(started.append, text, Login(attempts=n), None) for text, n in logins)
        )

    asyncio.run(run())
    assert started[_THREADS] == b"sesame"


def test_a_user_with_many_certificates_leaves_clients_for_others_and_admins() -> None:
    clients = UserClients(PortClient("127.0.0.1:1", insecure=True))
    with ExitStack() as calls:
        for serial in range(ETCD_MAX_USER_CLIENTS):
            calls.enter_context(clients.acquire(DelegatedIdentity("web", serial)))
        # Spare slots are for users who have no client yet. Admins have further slots.
        for number in range(ETCD_SPARE_CLIENTS):
            calls.enter_context(clients.acquire(DelegatedIdentity(f"user{number}", 0)))
        with pytest.raises(EtcdError, match="too many requests"):
            calls.enter_context(clients.acquire(DelegatedIdentity("late", 0)))
        calls.enter_context(clients.acquire(DelegatedIdentity("root", 0), is_admin=True))


@with_port
async def test_failed_login_is_logged(port: PortFixture) -> None:
    port.node.settings = port.node.settings._replace(keys=("", "", ""))
    await port.kv.access.user_add("web", cheap_hash("sesame"))
    with patch("dkv_services.etcd.auth.authenticator.logger") as logger:
        await expect_error(Authenticator(port.node).log_in("web", "wrong", "10.0.0.7"))
    template, *arguments = logger.warning.call_args.args
    assert template % tuple(arguments) == "authentication failed for web from 10.0.0.7"


@with_port
async def test_calls_on_one_connection_keep_their_own_identities(port: PortFixture) -> None:
    """A proxy sends the calls of many clients on one connection."""
    port.node.settings = port.node.settings._replace(keys=("", "", ""))
    authenticator = Authenticator(port.node, clock=lambda: 10.0)
    connection = connect("proxy")
    await port.kv.access.user_add("proxy")
    tokens = {"proxy": ""}
    for name in ("ann", "bob"):
        await port.kv.access.user_add(name, cheap_hash("sesame"))
        tokens[name] = await authenticator.log_in(name, "sesame", "")
    for name in ("ann", "bob", "proxy", "ann"):
        assert (await authenticator.authenticate("KV.Put", tokens[name], connection)).user == name
    for token in (tokens["ann"][:-4], "é"):
        error = await expect_error(authenticator.authenticate("KV.Put", token, connection))
        assert error.code == UNAUTHENTICATED

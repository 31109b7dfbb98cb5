"""What happens to the etcd port's calls when a credential or the access rules change meanwhile.

The port does not poll the rules here. Its copy stays outdated, as on a lagging node, until a denial
or `catch_up` refreshes it.
"""

import asyncio
import ssl
import time
from collections.abc import Awaitable, Callable
from itertools import product
from unittest.mock import patch

import pytest

from dkv._protocol import ops
from dkv_services.etcd.auth.authenticator import Authenticator
from dkv_services.etcd.errors import INVALID_ARGUMENT, UNAUTHENTICATED, UNAVAILABLE
from dkv_services.etcd.limits import ETCD_TOKEN_TTL_S
from tests.support.etcd.handlers import DENIED, PortFixture, expect_error, with_port
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import EXPIRY, OpenCall, SecuredPort, secured_port

NO_USER = (INVALID_ARGUMENT, "etcdserver: user name is empty")
BAD_TOKEN = (UNAUTHENTICATED, "etcdserver: invalid auth token")
OPEN = {"is_open": True}
SHARED = {"shared_user": "apps"}


def run(test: Callable[[PortFixture, SecuredPort], Awaitable[None]], **settings: object) -> None:
    """Run a test on a port whose users "apps" and "web" may write everything."""

    @with_port
    async def main(port: PortFixture) -> None:
        for name, role in (("root", "admin"), ("apps", "writer"), ("web", "writer")):
            await port.kv.access.user_add(name, cheap_hash("sesame"))
            await port.kv.access.assign(name, role)
        async with secured_port(port, **settings) as etcd:
            await catch_up(etcd)
            await test(port, etcd)

    main()


async def catch_up(etcd: SecuredPort) -> None:
    await etcd.node.singleton(Authenticator).catch_up()


async def revoke(port: PortFixture, name: str) -> None:
    await port.kv.execute(ops.AccessRevoke(name, serial=1_000, until=2**40))


async def log_in(etcd: SecuredPort) -> str:
    return (await etcd("", "Auth.Authenticate", name="web", password="sesame")).token


async def open_watch(etcd: SecuredPort, name: str, token: str = "") -> OpenCall:
    watch = await etcd.begin(name, "Watch.Watch", token)
    assert (await watch.request_with(create_request={"key": b"k"}).response()).created
    return watch


async def wait_for_lock(port: PortFixture, etcd: SecuredPort, name: str) -> OpenCall:
    """Start a call with the lease 1 that waits for the deletion of `lock/holder`."""
    await port.kv.put("lock/holder", "")
    await etcd(name, "Lease.LeaseGrant", ID=1, TTL=600)
    lock = (await etcd.begin(name, "Lock.Lock")).request_with(name=b"lock", lease=1)
    await port.wait_for_watches(1)
    return lock


@pytest.mark.parametrize(
    ("revoked", "method", "is_port_current"),
    list(product(("thief", "apps"), ("KV.Put", "KV.Range"), (False, True))),
)
def test_revocation_applies_to_a_call_of_the_shared_user_that_has_begun(
    revoked: str, method: str, is_port_current: bool
) -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        call = await etcd.begin("thief", method)
        await revoke(port, revoked)
        if is_port_current:
            await catch_up(etcd)
        assert await expect_error(call.request_with(key=b"k").response()) == DENIED
        assert await port.kv.get("k") is None

    run(check, **SHARED)


def test_revoked_certificate_cannot_use_its_streams_on_an_outdated_port() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        await etcd("web", "Lease.LeaseGrant", ID=1, TTL=600)
        renewals = await etcd.begin("renewer", "Lease.LeaseKeepAlive")
        await revoke(port, "renewer")
        assert await expect_error(renewals.request_with(ID=1).response()) == DENIED
        watch = await open_watch(etcd, "watcher")
        await revoke(port, "watcher")
        await port.kv.put("k", "secret")
        assert await expect_error(watch.response()) == DENIED

    run(check, **SHARED)


def test_revoked_certificate_does_not_get_a_lock_on_an_outdated_port() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        lock = await wait_for_lock(port, etcd, "thief")
        await revoke(port, "thief")
        await port.kv.delete("lock/holder")
        assert await expect_error(lock.response()) == DENIED

    run(check, **SHARED)


def test_other_certificates_of_the_shared_user_do_not_notice_revocations() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        lock = await wait_for_lock(port, etcd, "web")
        watch = await open_watch(etcd, "web")
        renewals = await etcd.begin("web", "Lease.LeaseKeepAlive")
        for count in range(1, 4):
            await revoke(port, f"thief{count}")
            await asyncio.gather(*(etcd(name, "KV.Put", key=name.encode()) for name in "jkl"))
            assert (await watch.response()).events[0].kv.version == count
            assert (await renewals.request_with(ID=1).response()).TTL == 600
        await port.kv.delete("lock/holder")
        assert (await lock.response()).key == b"lock/1"

    run(check, **SHARED)


def test_idle_streams_do_not_fill_the_pool_with_clients_for_earlier_revocations() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        for count in range(5):
            await etcd.begin("web", "Lease.LeaseKeepAlive")
            await revoke(port, f"thief{count}")
            await catch_up(etcd)
            await etcd("web", "KV.Put", key=b"k")

    with patch("dkv_services.etcd.auth.user_clients.ETCD_MAX_USER_CLIENTS", 2):
        run(check, **SHARED)


def test_credential_that_expires_before_the_request_arrives_cannot_act() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        authenticator = etcd.node.singleton(Authenticator)
        with_token = await etcd.begin("", "KV.Put", await log_in(etcd))
        patient, with_certificate = [await etcd.begin("web", "KV.Put") for _ in range(2)]
        without_user = await etcd.begin("probe", "Maintenance.Status")
        authenticator.clock = lambda: time.time() + 2 * ETCD_TOKEN_TTL_S
        assert await expect_error(with_token.request_with(key=b"k").response()) == BAD_TOKEN
        await patient.request_with(key=b"slow").response()
        authenticator.clock = lambda: ssl.cert_time_to_seconds(EXPIRY)
        assert await expect_error(with_certificate.request_with(key=b"k").response()) == DENIED
        assert await expect_error(without_user.request_with().response()) == DENIED
        assert await port.kv.get("k") is None

    run(check)


@pytest.mark.parametrize(
    ("settings", "name"), [(OPEN, ""), (OPEN, "web"), (SHARED, "web"), (SHARED, "no-user")]
)
@pytest.mark.parametrize("is_port_current", [False, True])
def test_auth_enable_makes_clients_reopen_their_streams(
    settings: dict[str, object], name: str, is_port_current: bool
) -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        watch = await open_watch(etcd, name)
        renewals = await etcd.begin(name, "Lease.LeaseKeepAlive")
        await port.kv.put("election/1", "")
        observer = (await etcd.begin(name, "Election.Observe")).request_with(name=b"election")
        await observer.response()
        await port.kv.execute(ops.AccessAuth(on=True))
        if is_port_current:
            await catch_up(etcd)
        for key in ("k", "election/1"):
            await port.kv.put(key, "secret")
        for stream in (watch, renewals.request_with(ID=1), observer):
            assert (await expect_error(stream.response())).code == UNAVAILABLE

    run(check, **settings)


@pytest.mark.parametrize("settings", [OPEN, SHARED])
def test_waiting_lock_continues_as_the_user_of_its_certificate(settings: dict[str, object]) -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        lock = await wait_for_lock(port, etcd, "web")
        await port.kv.execute(ops.AccessAuth(on=True))
        await etcd("web", "KV.Put", key=b"k")
        assert [event.author async for event in port.kv.history("k")] == ["web"]
        await port.kv.delete("lock/holder")
        assert (await lock.response()).key == b"lock/1"

    run(check, **settings)


@pytest.mark.parametrize(("settings", "name"), [(OPEN, ""), (SHARED, "no-user")])
def test_waiting_lock_is_told_to_log_in_and_keeps_its_place(
    settings: dict[str, object], name: str
) -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        lock = await wait_for_lock(port, etcd, name)
        await port.kv.put("lock/later", "")
        await port.kv.execute(ops.AccessAuth(on=True))
        assert await expect_error(lock.response()) == NO_USER
        await port.kv.delete("lock/holder")
        await etcd(name, "Lock.Lock", token=await log_in(etcd), name=b"lock", lease=1)

    run(check, **settings)


def test_stream_with_a_token_outlasts_its_ttl_and_all_changes_but_that_of_its_password() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        await port.kv.execute(ops.AccessAuth(on=True))
        watch = await open_watch(etcd, "", await log_in(etcd))
        etcd.node.singleton(Authenticator).clock = lambda: time.time() + 2 * ETCD_TOKEN_TTL_S
        for change in (ops.AccessUserAdd("other"), ops.AccessAuth(False), ops.AccessAuth(True)):
            await port.kv.execute(change)
            await catch_up(etcd)
            await port.kv.put("k", "")
            assert (await watch.response()).events
        await port.kv.execute(ops.AccessPassword("web", cheap_hash("other")))
        await port.kv.put("k", "secret")
        assert (await expect_error(watch.response())).code == UNAVAILABLE

    run(check, **OPEN)


def test_watch_needs_no_user_after_auth_disable() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        await port.kv.execute(ops.AccessAuth(on=True))
        watch = await open_watch(etcd, "", await log_in(etcd))
        await port.kv.execute(ops.AccessAuth(on=False))
        await port.kv.execute(ops.AccessUserDelete("web"))
        await port.kv.put("k", "")
        assert (await watch.response()).events

    run(check, **OPEN)


@pytest.mark.parametrize(("settings", "name"), [(OPEN, ""), (SHARED, "web")])
def test_lock_keeps_its_client_after_auth_disable(settings: dict, name: str) -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        await port.kv.execute(ops.AccessAuth(on=True))
        await catch_up(etcd)
        token = await log_in(etcd)
        await port.kv.put("lock/holder", "")
        await etcd(name, "Lease.LeaseGrant", token=token, ID=1, TTL=600)
        lock = (await etcd.begin(name, "Lock.Lock", token)).request_with(name=b"lock", lease=1)
        await port.wait_for_watches(1)
        await port.kv.execute(ops.AccessAuth(on=False))
        await catch_up(etcd)
        for _ in range(2):
            etcd.node.singleton(Authenticator).clients.close_idle()
        await port.kv.delete("lock/holder")
        assert (await lock.response()).key == b"lock/1"

    run(check, **settings)


def test_revocation_directly_after_a_transaction_does_not_fail_its_reads() -> None:
    async def check(port: PortFixture, etcd: SecuredPort) -> None:
        async def revoke_after(steps: int) -> None:
            for _ in range(steps):
                await asyncio.sleep(0)
            await revoke(port, f"thief{steps}")

        await etcd("web", "Lease.LeaseGrant", ID=1, TTL=600)
        for steps in range(0, 12, 2):
            names = [b"%d-%d" % (steps, number) for number in range(3)]
            locks = [etcd("web", "Lock.Lock", name=name, lease=1) for name in names]
            await asyncio.gather(*locks, revoke_after(steps))

    run(check, **SHARED)

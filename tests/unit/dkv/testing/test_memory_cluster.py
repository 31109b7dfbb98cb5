"""`MemoryCluster`: its virtual clock, fault injection and access control."""

import asyncio
import threading
import time
from collections.abc import Iterator
from queue import SimpleQueue
from typing import Any

import pytest

from dkv._errors import Misconfigured
from dkv._protocol import ops
from dkv.client import Denied, Invalid, LeaseLost, Uncertain
from dkv.testing import MemoryCluster
from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


def test_key_expires_exactly_after_its_ttl(memory: MemoryCluster) -> None:
    kv = memory.client()
    kv.put("k", "v", ttl=30)
    watch = kv.watch("k")
    memory.advance(29.999)
    lease = next(kv.list("k")).lease
    memory.advance(0.001)
    event = next(watch)
    assert (kv.get("k"), event.kind, event.lease, event.author) == (None, "delete", lease, "")


def test_only_a_disconnected_holder_loses_its_lock(memory: MemoryCluster) -> None:
    holder = memory.client()
    lost_locks = SimpleQueue()
    lock = holder.lock("l", on_lost=lost_locks.put)
    other = memory.client().lock("l")
    permit = lock.acquire()
    memory.advance(3_600)
    assert other.acquire(0) is None
    permit.check()
    memory.disconnect(holder)
    memory.advance(10)
    assert permit.lost.is_set()
    with pytest.raises(LeaseLost):
        permit.check()
    successor = other.acquire(0)
    assert successor.token > permit.token
    assert lost_locks.get(timeout=WAIT_TIMEOUT_S) is permit
    memory.reconnect(holder)
    successor.release()
    assert not lock.acquire().lost.is_set()
    assert lost_locks.empty()


@pytest.mark.ci
def test_holder_notices_that_its_key_was_deleted(memory: MemoryCluster) -> None:
    async def main() -> None:
        async with memory.async_client() as kv:
            lock = kv.lock("l", ttl=3_600)
            async with lock as permit:
                await kv.delete_prefix("l/")
                await asyncio.wait_for(permit.lost.wait(), WAIT_TIMEOUT_S)
                await permit.release()
            assert [info async for info in kv.leases()] == []
            # These arguments are valid for `threading.Lock.acquire`, but not here.
            for argument in (True, -1):
                with pytest.raises(Invalid, match="no timeout"):
                    await lock.acquire(argument)

    asyncio.run(main())


@pytest.mark.ci
def test_write_with_lost_responses_is_applied_once(memory: MemoryCluster) -> None:
    kv = memory.client()
    memory.lose_responses(2)
    assert kv.add("n") == 1
    memory.lose_responses(1_000)
    kv.timeout = 0.5
    with pytest.raises(Uncertain):
        kv.add("n")
    assert memory.client().get("n").value == b"2"


def test_membership_operations_are_rejected(memory: MemoryCluster) -> None:
    with pytest.raises(Invalid, match="MemoryCluster"):
        memory.client().execute(ops.MemberList())


# Access control


def test_grants_add_to_the_role_of_a_certificate(memory: MemoryCluster) -> None:
    web = memory.client(name="web")
    viewer = memory.client(name="team:viewer", role="reader")
    web.put("k", "v")
    with pytest.raises(Denied):
        viewer.put("own/k", "w")
    with pytest.raises(Denied, match="admin"):
        web.compact(keep=0)
    memory.client(name="boss", role="admin").access.grant("team:viewer", write="own/")
    viewer.put("own/k", "w")
    assert viewer.get("k").author == "web"
    memory.compact()


def test_remove_skips_prefixes_that_were_not_granted(memory: MemoryCluster) -> None:
    access = memory.client().access
    access.grant("web", read=["a/", "b/"])
    assert not access.remove("web", [])
    assert access.remove("web", ["missing/", "a/"])
    assert [row.start for row in access.rules().roles["@web"]] == [b"b/"]
    assert (access.remove("web"), access.remove("web")) == (True, False)


def test_read_and_write_options_restrict_a_principal_to_prefixes(memory: MemoryCluster) -> None:
    web = memory.client(name="web", read="config/", write=[b"a/", "b/"])
    assert (web.add("a/n"), web.add("b/n"), web.get("config/x")) == (1, 1, None)
    with pytest.raises(Denied, match="no write access"):
        web.put("config/x", "v")
    with pytest.raises(Denied, match="no read access"):
        web.get("c")  # A string is a single prefix, not a sequence of one-character prefixes.
    with pytest.raises(Denied, match="no read access"):
        memory.client(name="none", read=[]).get("k")


def test_lease_expires_when_access_is_removed(
    memory: MemoryCluster,
) -> None:
    holder, other = (memory.client(name=name, write=["l/"]) for name in ("one", "other"))
    lock = holder.lock("l", ttl=60)
    permit = lock.acquire()
    memory.advance(3_600)
    assert not other.lock("l").acquire(0)
    memory.client().access.remove("one")
    memory.advance(60)
    assert permit.lost.is_set()
    assert other.lock("l").acquire(0)


def test_revoking_a_principal_denies_only_its_existing_clients(memory: MemoryCluster) -> None:
    old = memory.client(name="web")
    other = memory.client(name="other")
    lease = old.lease(60)
    watch = old.watch("k")
    memory.revoke("web")
    new = memory.client(name="web")
    for call in (lambda: old.get("k"), lambda: old.put("k", "v"), lambda: next(watch)):
        with pytest.raises(Denied, match="revoked"):
            call()
    assert (new.add("n"), other.add("n")) == (1, 2)
    memory.advance(60)
    assert lease.lost.is_set()


def test_client_whose_certificate_is_revoked_in_advance_is_denied(memory: MemoryCluster) -> None:
    # Revoke all certificates up to this serial number, until a time in the far future.
    memory.client().access.revoke("web", serial=2**50, until=2**50)
    with pytest.raises(Denied, match="revoked"):
        memory.client(name="web").get("k")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"role": "reader"}, "requires `name`"),
        ({"read": ["a"]}, "cannot restrict"),
        ({"name": "a", "role": "reader", "write": []}, "cannot restrict"),
        ({"name": "a", "role": "node"}, "one of"),
        ({"name": "a b"}, "is invalid"),
        ({"name": "insecure"}, "is reserved"),
        ({"name": "a", "read": [1]}, "a prefix must be"),
        ({"name": "a", "read": ["k" * 5_000]}, "a prefix must be"),
    ],
)
def test_invalid_permission_options_are_rejected(
    memory: MemoryCluster, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(Misconfigured, match=message):
        memory.client(**options)
    with pytest.raises(Misconfigured, match="no client is named"):
        memory.revoke("unknown")


def test_advance_waits_for_a_loss_that_the_holder_is_just_reporting(
    memory: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_reporting = threading.Event()

    def log_slowly(*_args: object) -> None:
        is_reporting.set()
        time.sleep(0.05)

    holder = memory.client()
    lease = holder.lease(60)
    monkeypatch.setattr(holder._background.kv._driver, "log", log_slowly)
    lease._inner._expire()
    is_reporting.wait()
    memory.advance(60)
    assert lease.lost.is_set()

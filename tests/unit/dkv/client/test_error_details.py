"""The errors that applications see most often name the key, lease or revision involved."""

import asyncio
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from copy import deepcopy

import pytest

from dkv.client import Client, ConditionFailed, Denied, Do, Rejected, Unavailable
from dkv.recipes import ReadWriteLock, Semaphore, WorkQueue
from dkv.testing import MemoryCluster


@pytest.fixture
def store() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        cluster.client().put("a", "text")
        yield cluster


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda kv: kv.put("a", "", expected=0), 'key "a" already exists (revision 2)'),
        (lambda kv: kv.delete("a", expected=5), 'key "a" is at revision 2, expected 5'),
        (
            lambda kv: kv.put("b\n", "", expected=5),
            r'key "b\n" does not exist, expected revision 5',
        ),
        (lambda kv: kv.put("a", "", lease=0xAB), "lease ab not found; it may have expired"),
        (lambda kv: kv.compact(9), "revision 9 does not exist yet"),
        (lambda kv: kv.txn(then=[Do.add("n"), Do.add("a")]), 'cannot add to key "a"'),
        # The node cannot tell which branch failed, and must not blame the wrong key.
        (lambda kv: kv.txn(then=[Do.add("a")], otherwise=[Do.add("n")]), "transaction aborted"),
    ],
)
def test_rejected_write(
    store: MemoryCluster, call: Callable[[Client], object], message: str
) -> None:
    with pytest.raises(Rejected) as caught:
        call(store.client())
    assert str(caught.value).startswith(message)


@pytest.mark.parametrize(
    ("key", "prefix"),
    [
        ("db/host", "db/host"),
        ("$(reboot) now", "'$(reboot) now'"),
        ("`reboot` now", "KEY"),
        ("id/666dfa81380c8814",) * 2,
    ],
)
def test_denial_suggests_a_safe_command(store: MemoryCluster, key: str, prefix: str) -> None:
    with pytest.raises(Denied) as caught:
        store.client(name="web", read=["web/"]).get(key)
    assert f'web has no read access to "{key}"' in str(caught.value)
    assert f"`dkvctl access grant web --read {prefix}`" in str(caught.value)


@pytest.mark.parametrize("readable", ["web/", "other/"])
@pytest.mark.parametrize(
    "acquire",
    [
        lambda kv: Semaphore(kv, "other", limit=2).acquire(),
        lambda kv: ReadWriteLock(kv, "other").read().acquire(),
        lambda kv: WorkQueue(kv, "other").claim(),
    ],
    ids=["semaphore", "read-write lock", "queue"],
)
def test_denied_recipe_suggests_a_sufficient_grant(
    store: MemoryCluster, acquire: Callable[[Client], object], readable: str
) -> None:
    admin = store.client()
    WorkQueue(admin, "other").put("job")
    web = store.client(name="web", read=[readable], write=["own/"])
    with pytest.raises(Denied, match="`dkvctl access grant web --write other/`"):
        acquire(web)
    admin.access.grant("web", write=["other/"])
    assert acquire(web)


@pytest.mark.ci
def test_timeout_names_the_duration_and_the_node(store: MemoryCluster) -> None:
    kv = store.client(timeout=0.25)
    store.disconnect(kv)
    for call in (lambda: kv.get("a"), lambda: kv.put("a", "")):
        with pytest.raises(Unavailable, match=r"^request timed out after 0\.25s: 127\.0\.0\.1:"):
            call()


def test_put_with_ttl_reports_an_existing_key(store: MemoryCluster) -> None:
    kv = store.client()
    with pytest.raises(ConditionFailed, match="already exists"):
        kv.put("a", "new", expected=0, ttl=60)
    assert [item.text for item in kv.list("a")] == ["text"]


def test_errors_survive_pickling(store: MemoryCluster) -> None:
    with pytest.raises(ConditionFailed) as caught:
        store.client().put("a", "", expected=0)
    error = caught.value
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (ConditionFailed, str(error), vars(error))


@pytest.mark.parametrize("clone", [pickle.dumps, deepcopy])
def test_client_cannot_be_copied(store: MemoryCluster, clone: Callable[[object], object]) -> None:
    for kv in (store.client(), store.async_client()):
        with pytest.raises(TypeError, match="create one in each process"):
            clone(kv)


def test_second_event_loop_is_told_to_create_its_own_client(store: MemoryCluster) -> None:
    async def main() -> None:
        async with store.async_client() as kv:
            await kv.get("a")
            with pytest.raises(Rejected, match="another event loop; create one client per loop"):
                await asyncio.to_thread(asyncio.run, kv.get("a"))

    asyncio.run(main())


@pytest.mark.ci
@pytest.mark.posix("needs fork")
def test_forked_child_is_told_what_belongs_to_its_parent() -> None:
    program = """
import os
from dkv._errors import DkvError
from dkv.testing import MemoryCluster
with MemoryCluster() as cluster:
    kv = cluster.client(timeout=60)
    calls = kv.lease(600).check, kv.pipeline().put("k", "v").result
    if not os.fork():
        for call in calls:
            try:
                call()
            except DkvError as error:
                print(error, flush=True)
        os._exit(0)
    os.wait()
"""
    lease, put = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    assert lease.endswith("is not held: after a fork, it belongs to the parent process")
    assert "started before the fork, so only the parent process receives its result" in put

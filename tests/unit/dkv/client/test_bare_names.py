"""A name such as "db" never reaches "db2", unless it is a `RawPrefix`."""

from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

from dkv import Client, Denied, Do, Invalid, RawPrefix
from dkv.recipes import AsyncCache, Cache
from dkv.testing import MemoryCluster

_KEYS = ["db", "db-admin", "db/host", "db2"]


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    kv = cluster.client(timeout=30)
    kv.txn(then=[Do.put(key, "") for key in _KEYS])
    return kv


def keys(kv: Client, prefix: str | bytes = "") -> list[str]:
    return [item.key.decode() for item in kv.list(prefix)]


def readable_keys(kv: Client) -> list[str]:
    readable = []
    for key in _KEYS:
        with suppress(Denied):
            kv.get(key)
            readable.append(key)
    return readable


@pytest.mark.parametrize("name", ["db", "db2", "café"])
@pytest.mark.parametrize(
    "call",
    [
        lambda kv, name: kv.copy(name, "to/"),
        lambda kv, name: kv.copy("db/", name, move=True),
        lambda kv, name: kv.txn(then=[Do.copy(name, "to/")]),
        lambda kv, name: kv.txn(then=[Do.copy("db/", name)]),
        lambda kv, name: kv.revert_prefix(name, 1),
        Cache,
    ],
)
def test_bare_name_is_refused(kv: Client, call: Callable[[Client, str], object], name: str) -> None:
    advice = rf'write "{name}/" for the folder, or dkv.RawPrefix\("{name}"\)'
    with pytest.raises(Invalid, match=advice):
        call(kv, name)
    assert keys(kv) == _KEYS


def test_async_cache_refuses_a_bare_name(cluster: MemoryCluster) -> None:
    with pytest.raises(Invalid, match="RawPrefix"):
        AsyncCache(cluster.async_client(), "db")


def test_raw_prefix_covers_the_neighbours(kv: Client) -> None:
    with Cache(kv, RawPrefix("db")) as cache:
        assert sorted(cache) == ["", "-admin", "/host", "2"]
    assert kv.copy(RawPrefix("db"), RawPrefix(b"x")) == 4
    assert keys(kv, RawPrefix("x")) == ["x", "x-admin", "x/host", "x2"]
    assert kv.revert_prefix(RawPrefix("x"), 2) == 4
    assert keys(kv) == _KEYS


def test_grant_covers_the_key_and_its_folder(cluster: MemoryCluster, kv: Client) -> None:
    assert readable_keys(cluster.client(name="test", read="db")) == ["db", "db/host"]
    web = cluster.client(name="web", role="client")
    kv.access.grant("web", read="db")
    assert readable_keys(web) == ["db", "db/host"]
    kv.access.grant("web", read=RawPrefix("db"))
    assert readable_keys(web) == _KEYS


def test_removal_covers_both_forms_unless_it_is_raw(cluster: MemoryCluster, kv: Client) -> None:
    web = cluster.client(name="web", read=["db", RawPrefix("db")])
    assert kv.access.remove("web", RawPrefix("db"))
    assert readable_keys(web) == ["db", "db/host"]
    kv.access.grant("web", read=RawPrefix("db"))
    assert kv.access.remove("web", "db")
    assert readable_keys(web) == []

"""`copy` with `single_key` and `on_overwrite` touches only the keys that it has checked."""

from collections.abc import Callable, Iterator, Sequence

import pytest

from dkv import Client, ConditionFailed, Do, Invalid
from dkv.testing import MemoryCluster


@pytest.fixture
def kv() -> Iterator[Client]:
    with MemoryCluster() as cluster:
        yield cluster.client(timeout=30)


def store(kv: Client, contents: dict[str, str]) -> None:
    puts = [Do.put(key, value) for key, value in contents.items()]
    for start in range(0, len(puts), 128):
        kv.txn(then=puts[start : start + 128])


def contents(kv: Client) -> dict[str, str]:
    return {item.key.decode(): item.text for item in kv.list("")}


def test_single_key_leaves_its_neighbours(kv: Client) -> None:
    store(kv, {"host": "1", "hostname": "2", "host/port": "3"})
    assert kv.copy("host", "hosts", single_key=True) == 1
    assert kv.copy("host", "server", single_key=True, move=True) == 1
    assert contents(kv) == {"hosts": "1", "server": "1", "hostname": "2", "host/port": "3"}
    with pytest.raises(Invalid, match="to itself"):
        kv.copy("server", "server", single_key=True, move=True)


def test_single_key_follows_the_rules_for_leases(kv: Client) -> None:
    lease = kv.lease_grant(600)
    kv.put("a", "1", lease=lease)
    kv.copy("a", "copy", single_key=True)
    kv.copy("a", "moved", single_key=True, move=True)
    assert [item.lease for item in kv.list("", full=True)] == [0, lease]
    with pytest.raises(ConditionFailed, match="detach it from lease"):
        kv.copy("copy", "moved", single_key=True)


@pytest.mark.parametrize(
    "rival",
    [
        lambda kv: kv.put("to/a", "rival"),
        lambda kv: kv.put("to/b", "rival"),
        lambda kv: kv.put("from/c", "rival"),
    ],
    ids=["confirmed key changes", "destination appears", "source appears"],
)
def test_change_after_the_check_moves_nothing(
    kv: Client, rival: Callable[[Client], object]
) -> None:
    store(kv, {"from/a": "1", "from/b": "2", "to/a": "3", "to/c": "4"})
    after_rival = {}

    def on_overwrite(keys: Sequence[bytes]) -> None:
        assert keys == [b"to/a"]
        rival(kv)
        after_rival.update(contents(kv))

    with pytest.raises(ConditionFailed, match="nothing was copied or moved"):
        kv.copy("from/", "to/", move=True, on_overwrite=on_overwrite)
    assert contents(kv) == after_rival


@pytest.mark.parametrize("single_key", [False, True])
def test_key_that_appears_in_an_empty_destination_is_kept(
    kv: Client, monkeypatch: pytest.MonkeyPatch, single_key: bool
) -> None:
    kv.put("from/", "mine")
    call = kv._call

    def call_after_rival(request, timeout=None):
        if request.op[0] == "txn":
            kv.put("to/", "rival")
        return call(request, timeout)

    monkeypatch.setattr(kv, "_call", call_after_rival)
    with pytest.raises(ConditionFailed):
        kv.copy("from/", "to/", move=True, single_key=single_key, on_overwrite=print)
    assert contents(kv) == {"from/": "mine", "to/": "rival"}


@pytest.mark.ci
def test_largest_move_into_a_larger_folder(kv: Client) -> None:
    store(kv, {f"from/{number * 2:04}": "new" for number in range(2_048)})
    store(kv, {f"to/{number:04}": "old" for number in range(1, 5_000, 2)} | {"to/0000": "old"})
    asked: list[bytes] = []
    assert kv.copy("from/", "to/", move=True, on_overwrite=asked.extend) == 2_048
    assert (asked, kv.count("from/"), kv.count("to/")) == ([b"to/0000"], 0, 4_548)

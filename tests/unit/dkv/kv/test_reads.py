"""Reads: ranges are in order, pages show one revision, and no page is short without saying so."""

from random import Random
from typing import Any

import msgpack
import pytest

from dkv.errors import Code
from dkv.kv.version import Version
from dkv.limits import MAX_LIST_BYTES
from dkv.protocol.ops import operation
from tests.support.replica import Replica, SteppedRead, unpack_op_responses
from tests.support.stores import MemoryStateStore


def holding(*keys: bytes) -> Replica:
    replica = Replica()
    for key in keys:
        replica.put(key, b"of " + key)
    return replica


def keys(replica: Replica, **fields: Any) -> list[bytes]:
    """The keys on all pages of a list."""
    found: list[bytes] = []
    while True:
        items, count, fields["token"] = replica.read("list", **fields).result
        found += [item[0] for item in items]
        assert count == len(items)
        if not fields["token"]:
            return found


TREE = (b"a", b"a/1", b"a/2", b"a\xff", b"b", b"\xff\xff")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, sorted(TREE)),
        ({"start": b"a/2"}, [b"a/2", b"a\xff", b"b", b"\xff\xff"]),
        ({"end": b"a/2"}, [b"a", b"a/1"]),
        ({"start": b"a/1", "end": b"b"}, [b"a/1", b"a/2", b"a\xff"]),
        ({"start": b"c", "end": b"d"}, []),
    ],
)
@pytest.mark.parametrize("limit", [1, 2, 1_000])
def test_a_range_lists_its_keys_in_order_on_pages_of_any_size(
    fields: dict[str, bytes], expected: list[bytes], limit: int
) -> None:
    assert keys(holding(*reversed(TREE)), **fields, limit=limit) == expected


def test_an_item_is_key_value_and_revisions() -> None:
    replica = holding(b"a", b"b")
    replica.put(b"a", b"again")
    items, _count, _token = replica.read("list").result
    assert items == ((b"a", b"again", 3, 1, 2), (b"b", b"of b", 2, 2, 1))


def test_keys_only_leaves_the_values_out() -> None:
    items, _count, _token = holding(b"a").read("list", keys_only=True).result
    assert items == ((b"a", None, 1, 1, 1),)


def test_count_only_counts_the_whole_range_whatever_the_limit() -> None:
    replica = holding(*[b"%03d" % i for i in range(450)])  # it takes more than two turns
    replica.execute("delete", key=b"007")
    assert replica.read("list", count_only=True, limit=1).result == ((), 449, b"")


def test_a_page_token_pins_the_first_pages_revision() -> None:
    replica = holding(b"a", b"b", b"c")
    first = replica.read("list", limit=1)
    replica.execute("delete", key=b"b")
    replica.put(b"c", b"later")
    replica.put(b"d", b"new")
    second = replica.read("list", token=first.result[2])
    assert second.revision == first.revision == 3
    assert [item[:3] for item in second.result[0]] == [(b"b", b"of b", 2), (b"c", b"of c", 3)]
    assert keys(replica) == [b"a", b"c", b"d"]


def test_a_list_shows_one_revision_although_writes_come_between_its_turns() -> None:
    replica = holding(*[b"%03d" % i for i in range(450)])
    reading = SteppedRead(replica.state, (operation("list", total=True, limit=449),))
    assert reading.step() is None
    replica.execute("delete", key=b"448")
    while (packed := reading.step()) is None:
        replica.put(b"z%d" % replica.state.revision, b"")
    _code, revision, (items, count, _token, total, _now), *_ = unpack_op_responses(packed)[0]
    assert (revision, items[-1][0], count, total) == (450, b"448", 449, 450)


def test_a_page_of_an_older_revision_shows_the_keys_of_that_revision() -> None:
    """The keys since then: put again; deleted; deleted and put again; new; deleted before."""
    replica = holding(b"a", b"b", b"c", b"d", b"gone")
    replica.execute("delete", key=b"gone")
    replica.put(b"d", b"second")
    first = replica.read("list", limit=1)
    for _ in range(3):
        replica.put(b"b", b"later")
        replica.execute("delete", key=b"c")
        replica.put(b"c", b"later")
        replica.put(b"gone", b"back")
    replica.execute("delete", key=b"d")
    replica.put(b"bb", b"new")
    token = first.result[2]
    then = ((b"b", b"of b", 2, 2, 1), (b"c", b"of c", 3, 3, 1), (b"d", b"second", 7, 4, 2))
    assert replica.read("list", token=token).result == (then, 3, b"")
    bare = tuple((key, None, *rest) for key, _value, *rest in then)
    assert replica.read("list", token=token, keys_only=True).result == (bare, 3, b"")
    assert replica.read("list", token=token, count_only=True).result == ((), 3, b"")


def test_a_list_can_show_a_given_revision() -> None:
    replica = holding(b"a", b"b", b"c")
    replica.execute("delete", key=b"a")
    replica.put(b"b", b"later")
    for limit in (1, 9):
        assert keys(replica, revision=3, limit=limit) == [b"a", b"b", b"c"]
        assert keys(replica, revision=1, limit=limit) == [b"a"]
    items, count, _token = replica.read("list", revision=4).result
    assert (items[0][:3], count) == ((b"b", b"of b", 2), 2)
    assert keys(replica, revision=0) == keys(replica, revision=5) == [b"b", b"c"]
    assert replica.read("list", revision=6).code is Code.FUTURE_REVISION
    assert replica.execute("compact", revision=4).code is Code.OK
    assert replica.read("list", revision=3).code is Code.COMPACTED


@pytest.mark.parametrize("size", [0, 100_000])
def test_walking_back_to_an_older_revision_takes_several_turns(size: int) -> None:
    """However often a key was put since, a turn walks over a bounded part of its versions.

    Puts between the turns change nothing.
    """
    replica = holding(b"a", b"b", b"c")
    token = replica.read("list", limit=1).result[2]
    for number in range(500):
        replica.put(b"b", bytes(size))
        replica.put(b"c", b"%d" % number)
    store = _Counting(replica.disk, 1)
    walked = []
    replica.state.store = store
    reading = SteppedRead(replica.state, (operation("list", token=token),))
    packed = None
    while packed is None:
        store.read_bytes = store.read = 0
        packed = reading.step()
        walked.append((store.read, store.read_bytes))
        assert len(walked) < 100, "it makes no progress"
        replica.put(b"b", b"between")
    items, _count, _token = unpack_op_responses(packed)[0].result
    assert items == ((b"b", b"of b", 2, 2, 1), (b"c", b"of c", 3, 3, 1))
    assert len(walked) >= 5
    assert max(read for read, _bytes in walked) <= 205
    assert max(read_bytes for _read, read_bytes in walked) <= MAX_LIST_BYTES


def test_a_key_that_comes_up_while_the_list_walks_back_is_not_on_its_page() -> None:
    replica = holding(*[b"k"] * 1_000)
    reading = SteppedRead(replica.state, (operation("list", revision=1),))
    assert reading.step() is None
    replica.put(b"j", b"new")
    packed = None
    while packed is None:
        packed = reading.step()
    items, count, _token = unpack_op_responses(packed)[0].result
    assert (items, count) == (((b"k", b"of k", 1, 1, 1),), 1)


class _Counting(MemoryStateStore):
    read = read_bytes = 0

    def version(self, row: int) -> Version:
        found = super().version(row)
        self.read += 1
        self.read_bytes += len(found.value or b"")
        return found


def test_a_deleted_key_is_neither_found_nor_listed() -> None:
    replica = holding(b"a", b"b")
    replica.execute("delete", key=b"a")
    assert replica.read("get", key=b"a") == (Code.OK, 3, None, 0, "")
    assert keys(replica) == [b"b"]


def test_a_list_that_compaction_has_overtaken_fails_and_is_not_short() -> None:
    replica = holding(*[b"%03d" % i for i in range(450)])
    token = replica.read("list", limit=1).result[2]
    reading = SteppedRead(replica.state, (("list",),))
    assert reading.step() is None
    replica.put(b"k", b"v")
    replica.execute("compact", revision=451)
    packed = reading.step()
    assert packed is not None
    assert unpack_op_responses(packed)[0].code is Code.COMPACTED
    assert replica.read("list", token=token).code is Code.COMPACTED


def test_a_page_ends_when_its_bytes_are_full() -> None:
    replica = Replica()
    for i in range(5):
        replica.put(b"%d" % i, bytes(MAX_LIST_BYTES // 2))
    assert replica.read("list").result[1] == 2
    assert keys(replica) == [b"%d" % i for i in range(5)]
    assert replica.read("list", keys_only=True).result[1] == 5


def test_a_token_of_a_future_revision_is_refused() -> None:
    token = msgpack.packb((9, b"a"))
    assert holding(b"a").read("list", token=token).code is Code.FUTURE_REVISION


@pytest.mark.parametrize(
    "token",
    [
        b"x",
        b"\xc1",
        msgpack.packb(1),
        msgpack.packb((1,)),
        msgpack.packb((1, 2)),
        msgpack.packb((-1, b"a")),
        msgpack.packb((True, b"b")),
        msgpack.packb((1, b"b", 4096)),
        msgpack.packb((1, b"a")),
        msgpack.packb((1, b"c")),
        b"\xdd\xff\xff\xff\xff",
    ],
)
def test_a_malformed_token_or_one_of_another_range_is_refused(token: bytes) -> None:
    answer = holding(b"a").read("list", start=b"b", end=b"c", token=token)
    assert answer.code is Code.BAD_REQUEST


@pytest.mark.parametrize("end", [b"a", b"b"])
def test_a_range_that_ends_before_it_begins_is_refused(end: bytes) -> None:
    assert holding(b"a").read("list", start=b"b", end=end).code is Code.BAD_REQUEST


@pytest.mark.parametrize("seed", range(5))
def test_a_count_of_any_range_at_any_revision_is_the_number_of_its_keys(seed: int) -> None:
    """Also after restarts and compactions, and if keys change between its steps."""
    dice = Random(seed)
    replica = Replica()
    names = [b"%03d" % number for number in range(400)]
    existed: dict[int, set[bytes]] = {0: set()}

    def write() -> None:
        key = dice.choice(names)
        now = existed[replica.state.revision]
        if dice.random() < 0.4:
            existed[replica.execute("delete", key=key).revision] = now - {key}
        else:
            existed[replica.put(key, b"").revision] = now | {key}

    for _ in range(60):
        for _ in range(20):
            write()
        if dice.random() < 0.2:
            replica.execute("compact", keep=dice.randint(0, 100))
            replica.run_compaction()
        if dice.random() < 0.2:
            replica.state.commit()
            replica = replica.restart()
        revision = dice.randint(max(replica.state.compacted_revision, 1), replica.state.revision)
        start, end = sorted(dice.sample(names, 2))
        end = dice.choice((end, b""))
        count = operation("list", start=start, end=end, revision=revision, count_only=True)
        reading = SteppedRead(replica.state, (count,))
        while (packed := reading.step()) is None:
            write()
        expected = sorted(key for key in existed[revision] if start <= key < (end or b"z"))
        assert unpack_op_responses(packed)[0].result[1] == len(expected)
        assert keys(replica, start=start, end=end, revision=revision) == expected

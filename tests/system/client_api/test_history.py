"""History, differences, reverts, and the methods that are made of transactions."""

import pytest

from dkv.client import Client, ConditionFailed, Do, If, Invalid
from dkv.limits import MAX_SPACE_NAMES


def values(kv: Client) -> dict[bytes, bytes | None]:
    return {item.key: item.value for item in kv.list("")}


def test_history_goes_back_to_the_compacted_revision(kv: Client) -> None:
    with kv.pipeline() as many:
        for _ in range(150):
            many.add("k")
    deleted = kv.delete("k").revision
    kv.put("k", "new")
    numbers = [b"%d" % number for number in range(150, 0, -1)]
    assert [event.value for event in kv.history("k")] == [b"new", None, *numbers]
    kv.compact(deleted - 1)
    assert [event.value for event in kv.history("k")] == [b"new", None, b"150"]
    kv.compact(deleted)
    assert [event.value for event in kv.history("k")] == [b"new"]


def test_diff_and_revert_go_through_pages_and_leave_leased_keys_alone(kv: Client) -> None:
    with kv.pipeline() as many:
        for number in range(1_100):
            many.put(f"c/a/{number}", str(number))
    revision = kv.put("c/same", "v").revision
    before = values(kv)
    assert kv.copy("c/a/", "c/b/", move=True) == 1_100
    kv.put("c/same", "v")
    kv.put("c/service", "up", ttl=600)
    found = [(bool(old), bool(new)) for old, new in kv.diff("c/", revision)]
    assert found == [(True, False)] * 1_100 + [(False, True)] * 1_101
    kv.revert("c/a/7", revision)
    kv.revert("c/b/7", revision)
    assert kv.revert_prefix("c/", revision) == 2_198
    assert values(kv) == before | {b"c/service": b"up"}


def test_update_tries_again_and_keeps_the_lease(kv: Client) -> None:
    kv.put("k", "a", ttl=600)

    def change(value: bytes) -> bytes:
        if value != b"b":
            kv.put("k", "b", keep_lease=True)
        return value + b"!"

    assert kv.update("k", change).key_revision == kv.get("k").key_revision
    assert (kv.get("k").value, kv.get("k").lease > 0) == (b"b!", True)
    with pytest.raises(ConditionFailed, match="1 tries"):
        kv.update("k", change, tries=1)


def test_a_refused_transaction_does_not_disturb_those_beside_it(kv: Client) -> None:
    with kv.pipeline() as many:
        many.txn(then=[Do.put("a", "1")])
        many.txn(then=[Do.put("b", "1"), Do.put("b", "2")])
        many.txn(then=[Do.put(str(number), "") for number in range(129)])
        many.txn(then=[Do.put("c", "1"), Do.get("c")])
    first, twice, large, read = many.results()
    assert (first.revision, read.results[1].value) == (kv.get("a").key_revision, b"1")
    assert isinstance(twice, Invalid)
    assert "twice" in str(twice)
    assert "128" in str(large)


def test_compares_that_python_would_misread_are_refused(kv: Client) -> None:
    with pytest.raises(TypeError, match="truth value"):
        kv.txn([1 < If.version("a") < 5])
    with pytest.raises(TypeError, match="must be a list"):
        kv.txn([If.value("a")])


def test_large_values_are_reverted_in_steps_of_256_kib(kv: Client) -> None:
    for number in range(6):
        revision = kv.put(f"big/{number}", bytes(100_000)).revision
    kv.delete_prefix("big/")
    assert kv.revert_prefix("big/", revision) == 6
    assert len({item.key_revision for item in kv.list("big/")}) == 3


def test_space_joins_the_parts_of_a_long_answer(kv: Client) -> None:
    names = [b"s/%04d/" % number for number in range(5 * MAX_SPACE_NAMES)]
    with kv.pipeline() as many:
        for name in names:
            many.put(name + b"k", "v")
    assert [(row.name, row.keys) for row in kv.space("s/")] == [(name, 1) for name in names]

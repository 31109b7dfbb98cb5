"""Key history, diffs, reverts, and the client methods built on transactions."""

import pytest

from dkv.client import Client, ConditionFailed, Do, Invalid
from dkv_actors.core.kv.reads.space import MAX_SPACE_PREFIXES


def read_all(kv: Client) -> dict[bytes, bytes | None]:
    return {item.key: item.value for item in kv.list("")}


def test_history_goes_back_to_the_compacted_revision(kv: Client) -> None:
    with kv.pipeline() as pipeline:
        for _ in range(150):
            pipeline.add("k")  # Increments the number that the key holds.
    delete_revision = kv.delete("k").store_revision
    kv.put("k", "new")
    numbers = [b"%d" % number for number in range(150, 0, -1)]
    assert [event.value for event in kv.history("k")] == [b"new", None, *numbers]
    kv.compact(delete_revision - 1)
    assert [event.value for event in kv.history("k")] == [b"new", None, b"150"]
    kv.compact(delete_revision)
    assert [event.value for event in kv.history("k")] == [b"new"]


def test_diff_and_revert_paginate_and_skip_leased_keys(kv: Client) -> None:
    with kv.pipeline() as pipeline:
        for number in range(1_100):
            pipeline.put(f"c/a/{number}", str(number))
    revision = kv.put("c/same", "v").mod_revision
    before = read_all(kv)
    assert kv.copy("c/a/", "c/b/", move=True) == 1_100
    kv.put("c/same", "v")
    kv.put("c/service", "up", ttl=600)
    existence = [(bool(old), bool(new)) for old, new in kv.diff("c/", revision)]
    assert existence == [(True, False)] * 1_100 + [(False, True)] * 1_101
    kv.revert("c/a/7", revision)
    kv.revert("c/b/7", revision)
    assert kv.revert_prefix("c/", revision) == 2_198
    assert read_all(kv) == before | {b"c/service": b"up"}


def test_update_retries_and_keeps_the_lease(kv: Client) -> None:
    kv.put("k", "a", ttl=600)

    def change(value: bytes) -> bytes:
        if value != b"b":
            kv.put("k", "b", ignore_lease=True)
        return value + b"!"

    assert kv.update("k", change).mod_revision == kv.get("k").mod_revision
    assert (kv.get("k").value, kv.get("k").lease > 0) == (b"b!", True)
    with pytest.raises(ConditionFailed, match="1 attempts"):
        kv.update("k", change, tries=1)


def test_rejected_transaction_does_not_affect_others_in_the_pipeline(kv: Client) -> None:
    with kv.pipeline() as pipeline:
        pipeline.txn(then=[Do.put("a", "1")])
        pipeline.txn(then=[Do.put("b", "1"), Do.put("b", "2")])
        pipeline.txn(then=[Do.put(str(number), "") for number in range(129)])
        pipeline.txn(then=[Do.put("c", "1"), Do.get("c")])
    first, duplicate_key, oversized, read = pipeline.results()
    assert (first.store_revision, read.results[1].value) == (kv.get("a").mod_revision, b"1")
    assert isinstance(duplicate_key, Invalid)
    assert "twice" in str(duplicate_key)
    assert "128" in str(oversized)


def test_large_values_are_reverted_in_one_revision(kv: Client) -> None:
    for number in range(6):
        revision = kv.put(f"big/{number}", bytes(100_000)).mod_revision
    kv.delete_prefix("big/")
    assert kv.revert_prefix("big/", revision) == 6
    assert len({item.mod_revision for item in kv.list("big/")}) == 1


def test_space_merges_a_paginated_response(kv: Client) -> None:
    names = [b"s/%04d/" % number for number in range(5 * MAX_SPACE_PREFIXES)]
    with kv.pipeline() as pipeline:
        for name in names:
            pipeline.put(name + b"k", "v")
    # `space` reports the storage usage of each child prefix.
    assert [(row.prefix, row.key_count) for row in kv.space("s/")] == [(name, 1) for name in names]

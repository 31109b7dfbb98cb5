"""The limits of `take` and `present`. `test_txn_model.py` checks the rest against a model."""

from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import (
    KIB,
    MAX_IMPLICIT_KEYS,
    MAX_MARKER_BYTES,
    MAX_TAKE_BYTES,
    MAX_TAKE_KEYS,
    MAX_TXN_KEYS,
    MAX_TXN_TAKES,
)
from dkv._protocol.results import TakeResult
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv import leases
from dkv_actors.core.kv.reads.txn import FILL
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.limits import MAX_CLAIM_LEASE_KEYS
from dkv_actors.core.messages.entries import EntryKind, pack_bootstrapped
from dkv_actors.core.messages.payloads import Caller
from tests.support.actors.replica import (
    OpResponse,
    Replica,
    SteppedRead,
    create_bootstrapped_replica,
    unpack_op_responses,
    write_as,
)
from tests.support.protocol.access import grant_op
from tests.support.protocol.requests import take, txn


def create_replica(count: int, value: bytes = b"job") -> Replica:
    replica = create_bootstrapped_replica()
    replica.request(*[("put", b"j/%05d" % number, value) for number in range(count)])
    return replica


def fill(replica: Replica, op: RawOp, applied: OpResponse) -> OpResponse:
    """Add the keys to a transaction's result, as the node that responds does."""
    assert applied.code is Code.OK
    packed = pack_response(applied.revision, [applied.result])
    read = SteppedRead(replica.state, ((FILL, op[1], packed),))
    while (response := read.step()) is None:
        pass
    return unpack_op_responses(response)[0]


def run(replica: Replica, *takes: RawOp, **header: Any) -> list[TakeResult]:
    op = txn(*takes)
    _succeeded, results, *_ = fill(replica, op, replica.request(op, **header)[0]).result
    return list(map(TakeResult.from_wire, results))


def find_code(replica: Replica, *ops: RawOp) -> Code:
    return replica.request(txn(*ops))[0].code


def test_take_needs_level_7_and_a_transaction() -> None:
    old = Replica()
    old.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(6))
    assert find_code(old, take()) is Code.UNSUPPORTED
    assert find_code(old, txn(when=[("present", "=", 0, b"k")])) is Code.UNSUPPORTED
    assert create_replica(1).request(take())[0].code is Code.INVALID


def test_takes_of_a_transaction_share_the_limit_on_keys() -> None:
    replica = create_replica(MAX_TAKE_KEYS + 1)
    first, second = run(replica, take(limit=100), take(limit=MAX_TAKE_KEYS))
    assert (len(first.items), len(second.items)) == (100, MAX_TAKE_KEYS - 100)
    assert second.next == b"%05d" % MAX_TAKE_KEYS
    assert find_code(replica, take(2, limit=MAX_TAKE_KEYS + 1)) is Code.BAD_REQUEST
    assert find_code(replica, take(2, value=bytes(MAX_MARKER_BYTES + 1))) is Code.TOO_LARGE


@pytest.mark.parametrize(("excess", "count"), [(0, 2), (1, 1), (MAX_TAKE_BYTES, 1)])
def test_size_limit_counts_notes_but_admits_the_first_key(excess: int, count: int) -> None:
    replica = create_replica(3, bytes(KIB - len(b"j/00000")))
    replica.put(b"n/00000", bytes(MAX_TAKE_BYTES - 2 * KIB + excess))
    first, second = run(replica, take(notes=b"n/"), take(limit=3))
    assert len(first.items + second.items) == count
    assert second.next == b"%05d" % count


def test_search_stops_at_its_limit_and_says_where_to_continue() -> None:
    replica = create_replica(MAX_TXN_KEYS + 2)
    for lease in range(1, MAX_TXN_KEYS // MAX_TAKE_KEYS + 1):
        start = b"%05d" % ((lease - 1) * MAX_TAKE_KEYS)
        assert find_code(replica, take(lease, limit=MAX_TAKE_KEYS, start=start)) is Code.OK
    first, second = run(replica, take(90), take(90, limit=2))
    assert (len(first.items), second.items, second.next) == (1, [], b"00000")
    (stopped,) = run(replica, take(91))
    assert (stopped.items, stopped.next) == ([], b"%05d" % MAX_TXN_KEYS)
    assert len(run(replica, take(91, start=stopped.next))[0].items) == 1


def test_number_of_takes_is_limited() -> None:
    replica = create_replica(1)
    assert find_code(replica, *[take()] * (MAX_TXN_TAKES + 1)) is Code.TXN_TOO_LARGE
    assert find_code(replica, *[take()] * MAX_TXN_TAKES) is Code.OK


def test_retry_returns_the_same_keys_after_they_have_changed() -> None:
    replica = create_replica(3)
    replica.put(b"n/00000", b"note")
    header = {"session": replica.session(), "first_sequence": 1}
    first = run(replica, take(notes=b"n/"), **header)
    assert first[0].items[0].note == b"note"
    replica.request(("delete", b"j/00000"), ("put", b"n/00000", b"new"), ("lease_revoke", 1))
    revision = replica.state.revision
    assert run(replica, take(notes=b"n/"), **header) == first
    assert replica.state.revision == revision


@pytest.mark.parametrize(("keep", "code"), [(1, Code.OK), (0, Code.RESULT_UNAVAILABLE)])
def test_result_needs_the_revision_before_the_take(keep: int, code: Code) -> None:
    replica = create_replica(1)
    op = txn(take(), ("delete", b"j/00000"))
    (applied,) = replica.request(op)
    replica.execute("compact", keep=keep)
    replica.run_compaction()
    assert fill(replica, op, applied).code is code


@pytest.mark.parametrize("other", [take(prefix=b"x/"), take(markers=b"x/")])
def test_cached_result_of_another_take_is_refused(other: RawOp) -> None:
    replica = create_replica(1)
    (applied,) = replica.request(txn(take()))
    assert fill(replica, txn(other), applied).code is Code.RESULT_UNAVAILABLE


@pytest.mark.parametrize("missing", [None, b"j/", b"m/", b"s/", b"n/"])
def test_each_prefix_that_is_given_needs_write_access(missing: bytes | None) -> None:
    replica = create_replica(2)
    grants = [grant_op("web", key, key != missing) for key in (b"j/", b"m/", b"s/", b"n/")]
    write_as(replica, Caller("admin", "admin"), *grants)
    full, plain = write_as(
        replica, Caller("web"), txn(take(1, second_prefix=b"s/", notes=b"n/")), txn(take(2))
    )
    assert full.code is (Code.DENIED if missing else Code.OK)
    assert plain.code is (Code.DENIED if missing in (b"j/", b"m/") else Code.OK)


def test_take_may_use_the_margin_of_the_quota_but_only_in_small_steps() -> None:
    replica = create_replica(MAX_TAKE_KEYS)
    replica.quota = 1
    assert find_code(replica, take(limit=MAX_TAKE_KEYS)) is Code.QUOTA_EXCEEDED
    assert not replica.state.leases.by_id
    assert find_code(replica, take(limit=MAX_CLAIM_LEASE_KEYS)) is Code.OK
    assert find_code(replica, take(ttl_ms=0)) is Code.OK
    assert replica.execute("lease_revoke", lease=1).result == MAX_CLAIM_LEASE_KEYS + 1


def test_take_that_exceeds_the_entry_is_deferred_and_executes_once() -> None:
    replica = create_replica(2)
    replica.request(*[("put", b"x%d" % number, b"") for number in range(MAX_IMPLICIT_KEYS)])
    ops = txn(("delete_range", b"x", b"y")), txn(take())
    header = {"session": replica.session(), "first_sequence": 1}
    assert [part.code for part in replica.request(*ops, **header)] == [Code.OK, Code.DEFERRED]
    assert not replica.state.leases.by_id
    for _ in range(2):
        assert [part.code for part in replica.request(*ops, **header)] == [Code.OK, Code.OK]
    assert replica.state.leased_keys.keys(1) == (b"m/00000",)


def test_state_hash_covers_the_kind_of_a_lease() -> None:
    keeping, ordinary = create_replica(1), create_replica(1)
    assert find_code(keeping, take()) is Code.OK
    assert find_code(ordinary, ("lease_grant", 1, 2_000), take(ttl_ms=0)) is Code.OK
    assert keeping.disk.all_versions == ordinary.disk.all_versions
    assert keeping.state.state_hash != ordinary.state.state_hash


def test_only_the_latest_ended_leases_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "MAX_REMEMBERED_LEASES", 2)
    replica = create_replica(1)
    for lease in 1, 2, 3:
        replica.request(txn(take(lease)), ("lease_revoke", lease))
    assert list(replica.state.leases.recently_ended) == [2, 3]
    replica.request(("lease_grant", 2, 1), ("lease_revoke", 2))
    assert list(replica.state.leases.recently_ended) == [3]


def test_present_counts_only_the_deleted_keys_of_its_range() -> None:
    replica = create_replica(MAX_TXN_KEYS + 1)
    compare = txn(when=[("present", "=", 1, b"j/", b"j0")])
    assert replica.request(compare)[0].result[0] is True
    deletion = ("delete_range", b"j/", b"j/%05d" % (MAX_TXN_KEYS // 2))
    assert find_code(replica, deletion, compare, compare) is Code.TXN_TOO_LARGE
    assert find_code(replica, deletion, compare) is Code.OK

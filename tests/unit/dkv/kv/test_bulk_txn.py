"""Transactions and leases with more keys than fit into one revision."""

from itertools import count
from typing import Any

import pytest

from dkv.errors import Code
from dkv.kv.early_renewals import RenewalScanner
from dkv.limits import MAX_SESSION_CACHE_BYTES, MAX_SUB_REVISIONS, ClusterLimits
from dkv.messages.entries import NO_CHECKSUM, EntryKind, create_entry, pack_batch, pack_request
from dkv.packing import pack
from tests.support.replica import (
    Replica,
    SteppedRead,
    create_bootstrapped_replica,
    unpack_op_responses,
)

COUNT = MAX_SUB_REVISIONS + 10


def txn(*then: Any, when: Any = ()) -> tuple[str, bytes]:
    return "txn", pack((when, then, ()))


@pytest.fixture
def replica() -> Replica:
    replica = create_bootstrapped_replica(ClusterLimits(txn_ops_max=MAX_SUB_REVISIONS))
    puts = [("put", b"k%04d" % number, b"", None, 1) for number in range(COUNT)]
    replica.request(("grant", 1, 5_000), txn(*puts[:10]), txn(*puts[10:]))
    assert replica.state.leased_keys.count(1) == COUNT
    return replica


@pytest.mark.ci
@pytest.mark.parametrize("expires", [False, True])
def test_large_lease_ends_in_one_entry(replica: Replica, expires: bool) -> None:
    if expires:
        replica.cluster_time_ms = 5_000
        replica.apply_entry(EntryKind.EXPIRE)
    else:
        assert replica.execute("revoke", lease=1).result == COUNT
    replica.state.commit()
    state = replica.restart().state
    assert (state.revision, list(state.keys.live), len(state.leases.by_id)) == (4, [], 0)


def test_rejected_transaction_changes_nothing(replica: Replica) -> None:
    deletion = "delete_range", b"k", b"l"
    responses = replica.request(
        txn(deletion, ("put", b"k", b"")),
        txn(deletion, ("put", b"q/", b"", None, 0, False, False, True)),
        txn(*[deletion] * 9),
    )
    assert [response.code for response in responses] == [Code.INVALID, *[Code.TXN_TOO_LARGE] * 2]
    assert replica.state.revision == 2


def test_write_scans_few_keys_that_it_does_not_delete(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv.kv.apply.MAX_TXN_SCANNED_KEYS", COUNT)
    compare = "lease", "=", 1, b"k", b"l"
    deletion = "delete_range", b"k", b"l"
    for wasteful in txn(deletion, when=[compare] * 2), txn(*[deletion] * 3):
        assert replica.request(wasteful)[0].code is Code.TXN_TOO_LARGE
    replica.request(txn(deletion, when=[compare, ("count", "=", COUNT, b"k", b"l")]))
    assert not list(replica.state.keys.live)


def test_read_only_compare_ignores_concurrent_writes(replica: Replica) -> None:
    _name, body = txn(when=[("lease", "=", 1, b"k", b"l"), ("count", "=", COUNT, b"k", b"l")])
    read = SteppedRead(replica.state, (("read", body),))
    assert read.step() is None
    replica.request(("delete", b"k4000"), ("put", b"k4001", b""), ("put", b"kz", b""))
    while (packed := read.step()) is None:
        pass
    assert unpack_op_responses(packed)[0].result == (True, (), 2, 0)


def test_compares_of_missing_keys_take_several_steps(replica: Replica) -> None:
    def count_steps(missing_count: int) -> int:
        missing = [("version", "=", 0, b"z")] * missing_count
        _name, body = txn(when=[("count", "=", COUNT, b"k", b"l"), *missing])
        read = SteppedRead(replica.state, (("read", body),))
        return next(step for step in count() if read.step() is not None)

    assert count_steps(1_000) > count_steps(0) + 5


def test_session_with_full_cache_cannot_run_transactions() -> None:
    replica = create_bootstrapped_replica()
    session_id = replica.session()
    replica.state.sessions._sessions[session_id].size_bytes = MAX_SESSION_CACHE_BYTES + 1
    assert replica.request(txn(), session=session_id, first=1)[0].code is Code.TXN_TOO_LARGE


@pytest.mark.parametrize(
    ("earlier_op", "is_certain"),
    [
        (("revoke", 2), True),
        (("revoke", 1), False),
        (txn(txn(("revoke", 1))), False),
        (("access_require", True), False),
        (None, False),  # An EXPIRE entry.
    ],
)
def test_renewal_gets_early_response_only_if_certain(earlier_op: Any, is_certain: bool) -> None:
    replica = create_bootstrapped_replica()
    replica.request(("grant", 1, 5_000))
    scanner = RenewalScanner(replica.state, "n1", 1)
    responses = []
    for author, op in ("anna", earlier_op), ("other", ("renew", 1)), ("anna", ("renew", 1)):
        kind = EntryKind.COMMANDS if op else EntryKind.EXPIRE
        payload = pack_batch("n1", 1, 1, (pack_request(author, 0, 0, 0, (op,)),)) if op else b""
        entry = create_entry(
            NO_CHECKSUM,
            index=9,
            term=1,
            kind=kind,
            cluster_time_ms=5_000,
            wall_ms=0,
            payload=payload,
        )
        responses += scanner.scan(entry)
    assert len(responses) == is_certain

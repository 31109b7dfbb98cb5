"""Applying log entries: puts, deletes, conditions, determinism and corruption detection."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import RequestLimits
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.store import RecordId, RecordKind
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.core.messages.payloads import pack_state_hash
from tests.support.actors.replica import Replica, create_bootstrapped_replica
from tests.support.protocol.outcome import GetResult


def test_each_put_has_the_next_revision_and_returns_it() -> None:
    replica = Replica()
    assert [replica.put(b"a", b"%d" % i).revision for i in range(3)] == [2, 3, 4]
    assert replica.read("get", key=b"a").result == GetResult(
        value=b"2",
        mod_revision=4,
        create_revision=2,
        version=3,
        author="anna",
        timestamp_ms=1_000,
        lease=0,
    )


def test_conditional_put_requires_expected_revision() -> None:
    replica = Replica()
    assert replica.put(b"a", b"1", expected=0).code is Code.OK
    assert replica.put(b"a", b"2", expected=2).code is Code.OK
    for expected in (0, 2, 4):
        response = replica.put(b"a", b"3", expected=expected)
        assert (response.code, response.revision) == (Code.CONDITION_FAILED, 3)
        assert response.mod_revision == 3
    assert replica.value(b"a") == b"2"


def test_deleted_key_has_revision_0_again() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    response = replica.execute("delete", key=b"a")
    assert (response.revision, response.result) == (3, 3)
    assert replica.put(b"a", b"2", expected=2).code is Code.CONDITION_FAILED
    assert replica.put(b"a", b"2", expected=0).code is Code.OK
    item = GetResult(*replica.read("get", key=b"a").result)
    assert (item.create_revision, item.version) == (4, 1)


def test_conditional_delete_requires_expected_revision() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    response = replica.execute("delete", key=b"a", expected=7)
    assert (response.code, response.mod_revision) == (Code.CONDITION_FAILED, 2)
    assert replica.value(b"a") == b"1"
    assert replica.execute("delete", key=b"a", expected=2).result == 3


def test_write_without_effect_does_not_advance_revision() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    assert replica.execute("delete", key=b"b").result == 0
    assert replica.execute("delete_range", start=b"b").result == (0, False)
    replica.put(b"a", b"2", expected=9)
    assert replica.state.revision == 2


def test_each_limited_range_delete_takes_one_revision() -> None:
    """The result is (number of deleted keys, whether more keys remain)."""
    replica = Replica()
    for key in (b"a", b"b1", b"b2", b"b3", b"c"):
        replica.put(key, b"")
    # An already deleted key does not count against the limit.
    replica.execute("delete", key=b"b1")
    first = replica.execute("delete_range", start=b"b", end=b"c", limit=1)
    assert (first.revision, first.result) == (8, (1, True))
    second = replica.execute("delete_range", start=b"b", end=b"c", limit=1)
    assert (second.revision, second.result) == (9, (1, False))
    assert [replica.value(k) for k in (b"a", b"b2", b"b3", b"c")] == [b"", None, None, b""]


@pytest.mark.parametrize(
    ("op", "code"),
    [
        (("put", b"k"), Code.BAD_REQUEST),
        (("put", b"", b"v"), Code.BAD_REQUEST),
        (("put", b"k", b"v", None, 7), Code.LEASE_NOT_FOUND),
        (("fly", b"k"), Code.UNSUPPORTED),
        ((), Code.BAD_REQUEST),
        ((7, 7), Code.BAD_REQUEST),
        (("get", b"k"), Code.INVALID),
        (("status",), Code.INVALID),
        (("keep_alive", 7), Code.SESSION_LOST),
        (("delete_range", b"b", b"a"), Code.INVALID),
        (("compact", 1, 1), Code.INVALID),
        (("compact", 9), Code.FUTURE_REVISION),
    ],
)
def test_invalid_operation_does_not_affect_rest_of_request(op: RawOp, code: Code) -> None:
    replica = Replica()
    before, rejection, after = replica.request(("put", b"a", b"1"), op, ("put", b"b", b"2"))
    assert (before.result, after.result) == (2, 3)
    assert (rejection.code, rejection.result, rejection.message) == (code, None, "")
    assert replica.state.revision == 3


def test_fixed_ceilings_are_checked_when_applying() -> None:
    replica = Replica(StateLimits(requests=RequestLimits(key_bytes_max=2, value_bytes_max=3)))
    assert replica.put(b"kk", b"vvv").code is Code.OK
    assert replica.put(b"kkk", b"").code is Code.TOO_LARGE
    assert replica.put(b"k", b"vvvv").code is Code.TOO_LARGE


def test_unknown_kind_of_entry_stops_the_node() -> None:
    replica = Replica()
    with pytest.raises(FatalError, match="newer version") as raised:
        replica.apply_entry(max(EntryKind) + 1)
    # This exit code tells the operator to install a newer version of dkv.
    assert raised.value.exit_code is ExitCode.UPGRADE_REQUIRED
    assert replica.state.applied_index == 0


def test_entry_out_of_order_is_not_applied() -> None:
    replica = Replica()
    replica.apply_entry(EntryKind.NOOP)
    replica.state.applied_index = 7
    with pytest.raises(AssertionError):
        Applier(replica.state).apply(
            Entry(
                index=1,
                term=1,
                kind=EntryKind.NOOP,
                cluster_time_ms=0,
                timestamp_ms=0,
                payload=b"",
                checksum=b"",
            )
        )


# -- Determinism -----------------------------------------------------------------------------------
KEYS = st.sampled_from((b"a", b"b", b"c"))
OPERATIONS = st.one_of(
    st.tuples(st.just("put"), KEYS, st.binary(max_size=3)), st.tuples(st.just("delete"), KEYS)
)


@settings(max_examples=40)
@given(st.lists(OPERATIONS, max_size=15), st.lists(st.integers(0, 14)))
def test_equal_logs_give_equal_states_with_any_commits_and_restarts(
    ops: list[RawOp], commits: list[int]
) -> None:
    reference = create_bootstrapped_replica()
    restarted_replica = create_bootstrapped_replica()
    for number, op in enumerate(ops):
        reference.request(op)
        restarted_replica.request(op)
        if number in commits:
            restarted_replica.state.commit()
            restarted_replica = restarted_replica.restart()
    assert restarted_replica.state.meta() == reference.state.meta()


def test_uncommitted_entries_are_applied_again_with_the_same_result() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    replica.state.commit()
    replica.put(b"a", b"2")
    expected = replica.state.meta()
    restarted_replica = replica.restart()
    assert restarted_replica.value(b"a") == b"1"
    restarted_replica.put(b"a", b"2")
    assert restarted_replica.state.meta() == expected


def test_state_hash_depends_on_key_and_value() -> None:
    hashes = set()
    for key, value in ((b"a", b"1"), (b"a", b"2"), (b"b", b"1"), (b"a1", b"")):
        replica = Replica()
        replica.put(key, value)
        hashes.add(replica.state.state_hash)
    assert len(hashes) == 4


def test_replica_that_diverges_from_majority_stops_permanently() -> None:
    """A STATE_HASH entry carries the hash that a majority reported for a log index."""
    replica = Replica(StateLimits(state_hash_entries=3))
    # Hashes are compared at the first entry of a term, and here at every third index.
    replica.put(b"a", b"0")
    replica.put(b"a", b"1")
    assert replica.state.hash_to_compare() is None
    replica.put(b"a", b"2")
    report = replica.state.hash_to_compare()
    assert report == (3, replica.state.state_hash)
    replica.apply_entry(EntryKind.STATE_HASH, pack_state_hash(*report))
    # The entry is ignored if the replica has no hash of its own for that index.
    replica.apply_entry(EntryKind.STATE_HASH, pack_state_hash(99, 1))
    with pytest.raises(FatalError) as raised:
        replica.apply_entry(EntryKind.STATE_HASH, pack_state_hash(3, replica.state.state_hash + 1))
    assert raised.value.exit_code is ExitCode.DIVERGED
    assert replica.restart().state.meta().diverged


# -- Corrupt sessions ------------------------------------------------------------------------------
def create_replica_with_sessions() -> tuple[Replica, dict[int, bytes]]:
    """Return a replica with two committed sessions, and the session rows of an earlier commit."""
    replica = Replica()
    replica.session()
    replica.session()
    replica.execute("put", {"session": 1, "first_sequence": 1}, key=b"a", value=b"1")
    replica.state.commit()
    stale_rows = dict(replica.disk.records)
    replica.execute("put", {"session": 1, "first_sequence": 2}, key=b"a", value=b"2")
    replica.state.commit()
    return replica, stale_rows


def test_intact_sessions_are_loaded() -> None:
    replica, _stale_rows = create_replica_with_sessions()
    meta = replica.state.meta()
    assert replica.restart().state.meta() == meta


def test_missing_session_row_is_fatal() -> None:
    replica, _stale_rows = create_replica_with_sessions()
    del replica.disk.records[RecordId(RecordKind.SESSION, 2)]
    with pytest.raises(FatalError, match="checksum mismatch in the stored sessions"):
        replica.restart()


def test_stale_session_row_is_fatal() -> None:
    """A lost disk write leaves an old row, which is valid but lacks the latest cached response.

    If the node used that row, it would execute a retry of that request a second time.
    """
    replica, stale_rows = create_replica_with_sessions()
    assert replica.disk.records != stale_rows
    replica.disk.records = stale_rows
    with pytest.raises(FatalError, match="checksum mismatch in the stored sessions"):
        replica.restart()

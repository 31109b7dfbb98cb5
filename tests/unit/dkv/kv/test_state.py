"""Applying commands: puts, conditions, deletes, revisions; the same result on every replica."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.errors import Code, ExitCode, FatalError
from dkv.kv.apply import Applier
from dkv.limits import ClusterLimits
from dkv.messages.entries import Entry, EntryKind, pack_state_hash
from dkv.protocol.schema import RawOp
from tests.support.replica import Replica


def test_each_put_has_the_next_revision_and_returns_it() -> None:
    replica = Replica()
    assert [replica.put(b"a", b"%d" % i).revision for i in range(3)] == [1, 2, 3]
    assert replica.read("get", key=b"a").result == (b"2", 3, 1, 3, "anna", 1_000, 0)


def test_a_put_happens_only_at_the_expected_revision() -> None:
    replica = Replica()
    assert replica.put(b"a", b"1", expected=0).code is Code.OK
    assert replica.put(b"a", b"2", expected=1).code is Code.OK
    for expected in (0, 1, 3):
        answer = replica.put(b"a", b"3", expected=expected)
        assert (answer.code, answer.revision) == (Code.CONDITION_FAILED, 2)
        assert answer.key_revision == 2
    assert replica.value(b"a") == b"2"


def test_a_deleted_key_has_revision_0_again() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    answer = replica.execute("delete", key=b"a")
    assert (answer.revision, answer.result) == (2, 2)
    assert replica.put(b"a", b"2", expected=1).code is Code.CONDITION_FAILED
    assert replica.put(b"a", b"2", expected=0).code is Code.OK
    _value, _at, created, version, *_rest = replica.read("get", key=b"a").result
    assert (created, version) == (3, 1)


def test_a_delete_happens_only_at_the_expected_revision() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    answer = replica.execute("delete", key=b"a", expected=7)
    assert (answer.code, answer.key_revision) == (Code.CONDITION_FAILED, 1)
    assert replica.value(b"a") == b"1"
    assert replica.execute("delete", key=b"a", expected=1).result == 2


def test_a_command_that_changes_nothing_takes_no_revision() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    assert replica.execute("delete", key=b"b").result == 0
    assert replica.execute("delete_range", start=b"b").result == (0, False)
    replica.put(b"a", b"2", expected=9)
    assert replica.state.revision == 1


def test_a_range_is_deleted_in_steps_of_one_revision_each() -> None:
    replica = Replica()
    for name in (b"a", b"b1", b"b2", b"b3", b"c"):
        replica.put(name, b"")
    replica.execute("delete", key=b"b1")  # a deleted key does not count
    first = replica.execute("delete_range", start=b"b", end=b"c", limit=1)
    assert (first.revision, first.result) == (7, (1, True))
    second = replica.execute("delete_range", start=b"b", end=b"c", limit=1)
    assert (second.revision, second.result) == (8, (1, False))
    assert [replica.value(k) for k in (b"a", b"b2", b"b3", b"c")] == [b"", None, None, b""]


@pytest.mark.parametrize(
    ("op", "code"),
    [
        (("put", b"k"), Code.BAD_REQUEST),
        (("put", b"", b"v"), Code.BAD_REQUEST),
        (("put", b"k", b"v", None, 7), Code.UNSUPPORTED),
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
def test_an_unsound_operation_is_refused_at_its_place_and_the_others_are_executed(
    op: RawOp, code: Code
) -> None:
    replica = Replica()
    before, refused, after = replica.request(("put", b"a", b"1"), op, ("put", b"b", b"2"))
    assert (before.result, after.result) == (1, 2)
    assert (refused.code, refused.result, refused.message) == (code, None, "")
    assert replica.state.revision == 2


def test_the_clusters_limits_are_checked_again_when_applying() -> None:
    replica = Replica(ClusterLimits(key_bytes_max=2, value_bytes_max=3))
    assert replica.put(b"kk", b"vvv").code is Code.OK
    assert replica.put(b"kkk", b"").code is Code.TOO_LARGE
    assert replica.put(b"k", b"vvvv").code is Code.TOO_LARGE


def test_an_unknown_kind_of_entry_stops_the_node() -> None:
    replica = Replica()
    with pytest.raises(FatalError, match="newer version") as caught:
        replica.apply_entry(max(EntryKind) + 1)
    assert caught.value.exit_code is ExitCode.NEWER_NEEDED
    assert replica.state.applied_index == 0


def test_an_entry_out_of_order_is_not_applied() -> None:
    replica = Replica()
    replica.apply_entry(EntryKind.NOOP)
    replica.state.applied_index = 7
    with pytest.raises(AssertionError):
        Applier(replica.state).apply(Entry(1, 1, EntryKind.NOOP, 0, 0, b"", b""))


# -- replicas compared ---------------------------------------------------------------------------
KEYS = st.sampled_from((b"a", b"b", b"c"))
OPERATIONS = st.one_of(
    st.tuples(st.just("put"), KEYS, st.binary(max_size=3)), st.tuples(st.just("delete"), KEYS)
)


@settings(max_examples=40)
@given(st.lists(OPERATIONS, max_size=15), st.lists(st.integers(0, 14)))
def test_equal_logs_give_equal_states_with_any_commits_and_restarts(
    ops: list[RawOp], commits: list[int]
) -> None:
    steady = Replica()
    restarted = Replica()
    for number, op in enumerate(ops):
        steady.request(op)
        restarted.request(op)
        if number in commits:
            restarted.state.commit()
            restarted = restarted.restart()
    assert restarted.state.meta() == steady.state.meta()


def test_uncommitted_entries_are_applied_again_with_the_same_result() -> None:
    replica = Replica()
    replica.put(b"a", b"1")
    replica.state.commit()
    replica.put(b"a", b"2")
    expected = replica.state.meta()
    again = replica.restart()
    assert again.value(b"a") == b"1"
    again.put(b"a", b"2")
    assert again.state.meta() == expected


def test_one_different_byte_gives_another_state_hash() -> None:
    sums = set()
    for key, value in ((b"a", b"1"), (b"a", b"2"), (b"b", b"1"), (b"a1", b"")):
        replica = Replica()
        replica.put(key, value)
        sums.add(replica.state.state_hash)
    assert len(sums) == 4


def test_a_replica_that_differs_from_the_majority_stops_for_good() -> None:
    replica = Replica(ClusterLimits(state_hash_entries=3))
    replica.put(b"a", b"0")  # the first entry of a term is always compared
    replica.put(b"a", b"1")
    assert replica.state.hash_to_compare() is None
    replica.put(b"a", b"2")
    note = replica.state.hash_to_compare()
    assert note == (3, replica.state.state_hash)
    replica.apply_entry(EntryKind.STATE_HASH, pack_state_hash(*note))
    replica.apply_entry(
        EntryKind.STATE_HASH, pack_state_hash(99, 1)
    )  # an index that it does not remember
    with pytest.raises(FatalError) as caught:
        replica.apply_entry(EntryKind.STATE_HASH, pack_state_hash(3, replica.state.state_hash + 1))
    assert caught.value.exit_code is ExitCode.DIVERGED
    assert replica.restart().state.meta().diverged


# -- damaged sessions ------------------------------------------------------------------------------
def with_sessions() -> tuple[Replica, dict[int, bytes]]:
    """A replica with two committed sessions, and the rows of an earlier commit."""
    replica = Replica()
    replica.session()
    replica.session()
    replica.execute("put", {"session": 1, "first": 1}, key=b"a", value=b"1")
    replica.state.commit()
    earlier = dict(replica.disk.sessions)
    replica.execute("put", {"session": 1, "first": 2}, key=b"a", value=b"2")
    replica.state.commit()
    return replica, earlier


def test_sessions_are_accepted_as_they_were_committed() -> None:
    replica, _earlier = with_sessions()
    meta = replica.state.meta()
    assert replica.restart().state.meta() == meta


def test_a_hidden_session_is_a_storage_fault() -> None:
    replica, _earlier = with_sessions()
    del replica.disk.sessions[2]
    with pytest.raises(FatalError, match="the checksum of its sessions"):
        replica.restart()


def test_a_session_of_an_earlier_commit_is_a_storage_fault() -> None:
    """The disk lost a write: each row fits its checksum, but a command would execute twice."""
    replica, earlier = with_sessions()
    assert replica.disk.sessions != earlier
    replica.disk.sessions = earlier
    with pytest.raises(FatalError, match="the checksum of its sessions"):
        replica.restart()

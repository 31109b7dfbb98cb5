"""Client sessions, which deduplicate retried writes (Raft thesis §6.3)."""

import pytest

from dkv._errors import Code
from dkv._limits import SEQUENCE_WINDOW
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.records import Records
from dkv_actors.core.kv.sessions import CachedResponse, Sessions
from dkv_actors.core.limits import MAX_SESSION_BYTES_PER_PRINCIPAL, SESSION_IDLE_MS, StateLimits
from dkv_actors.core.messages.entries import EntryKind, create_entry, pack_bootstrapped
from dkv_actors.core.messages.payloads import Caller
from tests.support.actors.replica import OpResponse, Replica, write_as

LIMITS = StateLimits()


def put_in_session(
    replica: Replica, session: int, sequence: int, value: bytes, lowest_sequence: int = 1
) -> OpResponse:
    header = {"session": session, "first_sequence": sequence, "lowest_sequence": lowest_sequence}
    return replica.execute("put", header, key=b"k", value=value)


def test_retry_returns_cached_response_without_executing() -> None:
    replica = Replica()
    session = replica.session()
    first = put_in_session(replica, session, sequence=1, value=b"1")
    put_in_session(replica, session, sequence=2, value=b"2")
    assert put_in_session(replica, session, sequence=1, value=b"1") == first
    assert (replica.value(b"k"), replica.state.revision) == (b"2", 3)


def test_cached_responses_survive_restart() -> None:
    replica = Replica()
    session = replica.session()
    first = put_in_session(replica, session, sequence=1, value=b"1")
    replica.state.commit()
    restarted_replica = replica.restart()
    assert put_in_session(restarted_replica, session, sequence=1, value=b"1") == first
    assert restarted_replica.state.revision == 2


def test_pipelined_commands_execute_in_any_order() -> None:
    replica = Replica()
    session = replica.session()
    third = put_in_session(replica, session, sequence=3, value=b"3")
    first = put_in_session(replica, session, sequence=1, value=b"1")
    assert (third.revision, first.revision) == (2, 3)
    assert put_in_session(replica, session, sequence=3, value=b"3") == third
    assert put_in_session(replica, session, sequence=1, value=b"1") == first
    assert put_in_session(replica, session, sequence=2, value=b"2").revision == 4


def test_acknowledged_sequence_number_is_rejected_as_stale() -> None:
    replica = Replica()
    session = replica.session()
    put_in_session(replica, session, sequence=1, value=b"1")
    put_in_session(replica, session, sequence=2, value=b"2", lowest_sequence=2)
    assert put_in_session(replica, session, sequence=1, value=b"1").code is Code.STALE_SEQUENCE
    # A request cannot decrease the session's `lowest_sequence`.
    assert (
        put_in_session(replica, session, sequence=2, value=b"2", lowest_sequence=1).code is Code.OK
    )
    assert put_in_session(replica, session, sequence=1, value=b"1").code is Code.STALE_SEQUENCE
    assert replica.state.revision == 3


def test_different_write_with_same_sequence_number_is_rejected() -> None:
    replica = Replica()
    session = replica.session()
    put_in_session(replica, session, sequence=1, value=b"1")
    assert put_in_session(replica, session, sequence=1, value=b"other").code is Code.SEQUENCE_REUSED
    assert replica.value(b"k") == b"1"


def test_error_response_is_cached() -> None:
    replica = Replica()
    session = replica.session()
    header = {"session": session, "first_sequence": 1}
    failure = replica.execute("put", header, key=b"k", value=b"1", expected=5)
    assert failure.code is Code.CONDITION_FAILED
    for _ in range(5):
        replica.put(b"k", b"x")
    assert replica.execute("put", header, key=b"k", value=b"1", expected=5) == failure
    assert replica.value(b"k") == b"x"


@pytest.mark.parametrize(
    ("sequence", "code"),
    [(SEQUENCE_WINDOW, Code.OK), (SEQUENCE_WINDOW + 1, Code.SEQUENCE_WINDOW)],
)
def test_unacknowledged_writes_are_limited_to_window(sequence: int, code: Code) -> None:
    replica = Replica()
    assert put_in_session(replica, replica.session(), sequence, b"1").code is code


def test_unknown_or_closed_session_returns_session_lost() -> None:
    replica = Replica()
    session = replica.session()
    assert put_in_session(replica, session + 1, sequence=1, value=b"1").code is Code.SESSION_LOST
    assert replica.execute("close_session", session=session).code is Code.OK
    assert put_in_session(replica, session, sequence=1, value=b"1").code is Code.SESSION_LOST
    assert replica.execute("keep_alive", session=session).code is Code.SESSION_LOST
    assert replica.execute("close_session", session=session).code is Code.SESSION_LOST
    assert replica.state.revision == 1


def test_session_id_is_never_reused() -> None:
    replica = Replica()
    first = replica.session()
    replica.execute("close_session", session=first)
    replica.state.commit()
    assert replica.restart().session() == first + 1


def test_session_belongs_to_one_principal() -> None:
    replica = Replica()
    session = replica.session("anna")
    for op in ("keep_alive", "close_session"):
        assert replica.execute(op, {"author": "bert"}, session=session).code is Code.DENIED
    header = {"session": session, "first_sequence": 1, "author": "bert"}
    assert replica.execute("put", header, key=b"k", value=b"1").code is Code.DENIED
    assert put_in_session(replica, session, sequence=1, value=b"2").code is Code.OK


# -- Expiry ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(("offset_ms", "code"), [(-1, Code.OK), (0, Code.SESSION_LOST)])
def test_session_expires_after_its_ttl_without_use(offset_ms: int, code: Code) -> None:
    replica = Replica()
    session = replica.session()
    replica.cluster_time_ms = 1_000
    put_in_session(replica, session, sequence=1, value=b"1")
    assert replica.state.sessions.next_expiry() == 1_000 + LIMITS.session_ttl_ms
    replica.cluster_time_ms = 1_000 + LIMITS.session_ttl_ms + offset_ms
    replica.apply_entry(EntryKind.EXPIRE)
    assert put_in_session(replica, session, sequence=2, value=b"2").code is code


def test_keep_alive_counts_as_use() -> None:
    replica = Replica()
    session = replica.session()
    replica.cluster_time_ms = LIMITS.session_ttl_ms - 1
    replica.execute("keep_alive", session=session)
    replica.cluster_time_ms = LIMITS.session_ttl_ms + 1
    replica.apply_entry(EntryKind.EXPIRE)
    assert put_in_session(replica, session, sequence=1, value=b"1").code is Code.OK


def test_session_expires_only_through_log_entry() -> None:
    """Without an EXPIRE entry, a session stays usable beyond its TTL."""
    replica = Replica()
    session = replica.session()
    replica.cluster_time_ms = 10 * LIMITS.session_ttl_ms
    assert put_in_session(replica, session, sequence=1, value=b"1").code is Code.OK
    assert replica.state.sessions.next_expiry() == 11 * LIMITS.session_ttl_ms


def test_expired_session_stays_expired_after_restart() -> None:
    replica = Replica()
    session = replica.session()
    replica.state.commit()
    replica.cluster_time_ms = LIMITS.session_ttl_ms
    replica.apply_entry(EntryKind.EXPIRE)
    replica.state.commit()
    restarted_replica = replica.restart()
    assert len(restarted_replica.state.sessions) == 0
    assert (
        put_in_session(restarted_replica, session, sequence=1, value=b"1").code is Code.SESSION_LOST
    )


# -- Limits ----------------------------------------------------------------------------------------
def test_sessions_are_limited_per_principal_and_in_total() -> None:
    limits = StateLimits(sessions_max=10_000, sessions_per_name_max=1_000)
    sessions = Sessions(limits, Records({}), last_id=0)
    for name in range(10):
        owner = f"name{name}"
        assert all(sessions.open(owner, 0) for _ in range(1_000))
        if name < 9:
            assert sessions.open(owner, 0) is None
    assert len(sessions) == 10_000
    assert sessions.open("another", 0) is None
    sessions.close(1)
    assert sessions.open("name9", 0) is None
    assert sessions.open("another", 0) == 10_001


def test_principal_at_limit_evicts_its_longest_idle_session() -> None:
    replica = Replica(StateLimits(sessions_per_name_max=3))
    first, second, third = (replica.session("anna") for _ in range(3))
    other = replica.session("bert")
    replica.cluster_time_ms += SESSION_IDLE_MS - 1
    assert replica.execute("open_session", {"author": "anna"}).code is Code.TOO_MANY_SESSIONS
    replica.cluster_time_ms += 1
    replica.execute("keep_alive", {"author": "anna"}, session=first)
    header = {"session": second, "first_sequence": 1, "author": "anna"}
    replica.session("anna")
    assert replica.execute("put", header, key=b"k", value=b"1").code is Code.SESSION_LOST
    for session, author in ((first, "anna"), (third, "anna"), (other, "bert")):
        assert replica.execute("keep_alive", {"author": author}, session=session).code is Code.OK
    assert replica.state.revision == 1


def test_global_limit_evicts_from_principal_with_most_sessions() -> None:
    """A flood from one principal does not evict others' sessions, however long they are idle."""
    sessions = Sessions(
        StateLimits(sessions_max=6, sessions_per_name_max=6), Records({}), last_id=0
    )
    quiet_session = sessions.open("quiet", 0)
    assert quiet_session is not None
    session_ids = [sessions.open("many", now_ms) for now_ms in (10, 10, 10, 10, 10, *[5_000] * 20)]
    # Five new sessions evict the five idle ones. After that, `many` has no idle session.
    assert len([session_id for session_id in session_ids if session_id]) == 10
    assert sessions.use(quiet_session, "quiet", 6_000) is not Code.SESSION_LOST
    assert sessions.open("new", 7_999) is None
    assert sessions.open("new", 8_000)
    assert [sessions.count_owned_by(name) for name in ("many", "new", "quiet")] == [4, 1, 1]


def test_restarted_replica_evicts_same_session() -> None:
    """A restart changes the order in which a replica holds its sessions in memory."""
    limits = StateLimits(sessions_per_name_max=4)
    replicas = Replica(limits), Replica(limits)
    for replica in replicas:
        session_ids = [replica.session() for _ in range(4)]
        for session in reversed(session_ids):
            replica.execute("keep_alive", session=session)
        replica.state.commit()
    replicas = replicas[0], replicas[1].restart()
    for replica in replicas:
        replica.cluster_time_ms = 2 * SESSION_IDLE_MS
        replica.session()
        replica.session()
    assert list(replicas[0].state.records.packed()) == list(replicas[1].state.records.packed())


def test_multi_operation_request_is_deduplicated_as_a_unit() -> None:
    """No other request may overlap its range of sequence numbers."""
    replica = Replica()
    session = replica.session()
    ops = tuple(("put", b"k%d" % n, b"") for n in range(3))
    header = {"session": session, "first_sequence": 5, "lowest_sequence": 1}
    responses = replica.request(*ops, **header)
    assert [response.result for response in responses] == [2, 3, 4]
    assert replica.request(*ops, **header) == responses
    overlapping_ranges = ((5, 2), (5, 4), (4, 2), (6, 1), (7, 3), (1, 9), (5, 3))
    for first, count in overlapping_ranges:
        other_ops = (ops * 3)[1 : count + 1]
        rejections = replica.request(*other_ops, session=session, first_sequence=first)
        assert {response.code for response in rejections} == {Code.SEQUENCE_REUSED}, (first, count)
    assert replica.state.revision == 4
    assert replica.request(*ops[:1], session=session, first_sequence=4)[0].result == 5
    assert replica.request(*ops[:1], session=session, first_sequence=8)[0].result == 6


@pytest.mark.parametrize("lowest_sequence", [2, 5, 9, 10, 1_000, 2**62])
def test_responses_below_lowest_are_discarded(lowest_sequence: int) -> None:
    replica = Replica()
    session_id = replica.session()
    for sequence in (1, 2, 3, 5, 8, 9):
        put_in_session(replica, session_id, sequence, b"1")
    put_in_session(replica, session_id, lowest_sequence, b"1", lowest_sequence=lowest_sequence)
    session = replica.state.sessions._sessions[session_id]
    expected = {s for s in (1, 2, 3, 5, 8, 9, lowest_sequence) if s >= lowest_sequence}
    assert set(session._responses) == set(session._sequences) == expected


def test_partly_acknowledged_request_is_not_executed_again() -> None:
    """The client acknowledges the first half of a request, and resends the second half."""
    replica = Replica()
    session = replica.session()
    ops = tuple(("put", b"k", b"%d" % n) for n in range(4))
    replica.request(*ops, session=session, first_sequence=1)
    responses = replica.request(*ops[2:], session=session, first_sequence=3, lowest_sequence=3)
    assert {response.code for response in responses} == {Code.STALE_SEQUENCE}
    assert replica.state.revision == 5
    assert (
        put_in_session(replica, session, sequence=5, value=b"next", lowest_sequence=3).result == 6
    )


def test_state_hash_covers_cached_responses() -> None:
    """Replicas with equal keys but different cached responses would diverge at the next retry."""
    replicas = Replica(), Replica()
    for sequence, replica in enumerate(replicas, 1):
        put_in_session(replica, replica.session(), sequence, b"1")
    # Equal sums of version ids show that both replicas store the same key versions.
    assert replicas[0].state.id_sum == replicas[1].state.id_sum
    assert replicas[0].state.state_hash != replicas[1].state.state_hash


def test_session_ids_skip_ahead_only_in_new_term() -> None:
    """A cluster whose disks were reverted to older copies must not issue a session id again.

    Ids therefore skip ahead at the NOOP entry that starts a term. Other NOOP entries must not have
    this effect, because a leader appends one every second while leases exist.
    """
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    first = replica.session()
    replica.apply_entry(EntryKind.NOOP)
    assert replica.session() == first + 1
    state = replica.state
    Applier(state).apply(
        create_entry(
            state.checksum,
            index=state.applied_index + 1,
            term=2,
            kind=EntryKind.NOOP,
            cluster_time_ms=0,
            timestamp_ms=0,
            payload=b"",
        )
    )
    assert replica.session() > first + 2


def test_admin_gets_session_at_global_limit() -> None:
    replica = Replica(StateLimits(sessions_max=2, sessions_per_name_max=2))
    replica.apply_entry(
        EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level, b"randomid")
    )
    write_as(replica, Caller("flood", "writer"), ("open_session",), ("open_session",))
    assert (
        write_as(replica, Caller("web", "writer"), ("open_session",))[0].code
        is Code.TOO_MANY_SESSIONS
    )
    assert write_as(replica, Caller("root", "admin"), ("open_session",))[0].code is Code.OK
    assert len(replica.state.sessions) == 2


@pytest.mark.ci
@pytest.mark.parametrize("restarts", [False, True])
def test_principal_over_memory_limit_loses_oldest_session(restarts: bool) -> None:
    replica = Replica()
    replica.apply_entry(
        EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level, b"randomid")
    )
    other = replica.session("bert")
    oldest, newer, current = (replica.session("anna") for _ in range(3))
    for session_id in (oldest, newer):
        _cache_response(replica.state.sessions, session_id, 1, MAX_SESSION_BYTES_PER_PRINCIPAL // 2)
    if restarts:
        replica.state.commit()
        replica = replica.restart()

    header = {"session": current, "first_sequence": 1, "author": "anna"}
    assert replica.execute("put", header, key=b"k", value=b"1").code is Code.OK

    assert (
        replica.execute("keep_alive", {"author": "anna"}, session=oldest).code is Code.SESSION_LOST
    )
    for session_id, author in ((newer, "anna"), (current, "anna"), (other, "bert")):
        assert replica.execute("keep_alive", {"author": author}, session=session_id).code is Code.OK


def test_eviction_goes_by_last_use_and_then_by_id() -> None:
    sessions = Sessions(StateLimits(sessions_per_name_max=3), Records({}), last_id=0)
    assert [sessions.open("anna", 0) for _ in range(3)] == [1, 2, 3]
    for session_id, time_ms in ((3, 1), (2, 1), (1, 2)):
        sessions.use(session_id, "anna", time_ms)
    assert sessions.open("anna", 2 * SESSION_IDLE_MS)
    assert sessions.use(2, "anna", 2 * SESSION_IDLE_MS) is Code.SESSION_LOST


def test_acknowledged_responses_do_not_count_against_memory_limit() -> None:
    sessions = Sessions(LIMITS, Records({}), last_id=0)
    sessions.open("anna", 0)
    busy_session = sessions.open("anna", 0)
    assert busy_session is not None
    for sequence in range(1, 10):
        _cache_response(sessions, busy_session, sequence, MAX_SESSION_BYTES_PER_PRINCIPAL // 4)
        sessions.limit_memory("anna", busy_session)
    assert len(sessions) == 2


def _cache_response(sessions: Sessions, session_id: int, sequence: int, size: int) -> None:
    """Cache a response of `size` bytes for anna, and acknowledge all her earlier responses."""
    session = sessions.use(session_id, "anna", 0)
    assert not isinstance(session, Code)
    session.acknowledge(sequence)
    sessions.record(
        session_id, session, CachedResponse(sequence, count=1, digest=b"", packed=bytes(size))
    )

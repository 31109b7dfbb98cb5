"""Sessions execute a write once: what they remember, who owns them, and when they end."""

import pytest

from dkv.errors import Code
from dkv.kv.apply import Applier
from dkv.kv.records import Records
from dkv.kv.sessions import CachedResponse, Sessions
from dkv.limits import (
    MAX_SESSION_BYTES_PER_PRINCIPAL,
    SEQUENCE_WINDOW,
    SESSION_IDLE_MS,
    ClusterLimits,
)
from dkv.messages.entries import Caller, EntryKind, create_entry, pack_bootstrapped
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3, FEATURE_LEVEL_4
from tests.support.replica import OpResponse, Replica, write_as

LIMITS = ClusterLimits()


def put(replica: Replica, session: int, sequence: int, value: bytes, lowest: int = 1) -> OpResponse:
    place = {"session": session, "first": sequence, "lowest": lowest}
    return replica.execute("put", place, key=b"k", value=value)


def test_a_retry_gets_the_answer_of_its_first_execution_and_executes_nothing() -> None:
    replica = Replica()
    session = replica.session()
    first = put(replica, session, 1, b"1")
    put(replica, session, 2, b"2")
    assert put(replica, session, 1, b"1") == first
    assert (replica.value(b"k"), replica.state.revision) == (b"2", 2)


def test_answers_survive_a_restart() -> None:
    replica = Replica()
    session = replica.session()
    first = put(replica, session, 1, b"1")
    replica.state.commit()
    again = replica.restart()
    assert put(again, session, 1, b"1") == first
    assert again.state.revision == 1


def test_pipelined_commands_execute_in_any_order() -> None:
    replica = Replica()
    session = replica.session()
    third = put(replica, session, 3, b"3")
    first = put(replica, session, 1, b"1")
    assert (third.revision, first.revision) == (1, 2)
    assert put(replica, session, 3, b"3") == third
    assert put(replica, session, 1, b"1") == first
    assert put(replica, session, 2, b"2").revision == 3


def test_settled_sequences_are_forgotten_and_never_executed_again() -> None:
    replica = Replica()
    session = replica.session()
    put(replica, session, 1, b"1")
    put(replica, session, 2, b"2", lowest=2)
    assert put(replica, session, 1, b"1").code is Code.STALE
    assert put(replica, session, 2, b"2", lowest=1).code is Code.OK  # lowest never falls
    assert put(replica, session, 1, b"1").code is Code.STALE
    assert replica.state.revision == 2


def test_another_command_with_the_same_sequence_is_refused() -> None:
    replica = Replica()
    session = replica.session()
    put(replica, session, 1, b"1")
    assert put(replica, session, 1, b"other").code is Code.SEQUENCE_REUSED
    assert replica.value(b"k") == b"1"


def test_a_refusal_is_remembered_as_the_answer_of_its_sequence() -> None:
    replica = Replica()
    session = replica.session()
    place = {"session": session, "first": 1}
    failed = replica.execute("put", place, key=b"k", value=b"1", expected=5)
    assert failed.code is Code.CONDITION_FAILED
    for _ in range(5):
        replica.put(b"k", b"x")
    assert replica.execute("put", place, key=b"k", value=b"1", expected=5) == failed
    assert replica.value(b"k") == b"x"


@pytest.mark.parametrize(
    ("sequence", "code"),
    [(SEQUENCE_WINDOW, Code.OK), (SEQUENCE_WINDOW + 1, Code.SEQUENCE_WINDOW)],
)
def test_a_session_has_a_window_of_unanswered_writes(sequence: int, code: Code) -> None:
    replica = Replica()
    assert put(replica, replica.session(), sequence, b"1").code is code


def test_a_missing_session_is_lost() -> None:
    replica = Replica()
    session = replica.session()
    assert put(replica, session + 1, 1, b"1").code is Code.SESSION_LOST
    assert replica.execute("close_session", session=session).code is Code.OK
    assert put(replica, session, 1, b"1").code is Code.SESSION_LOST
    assert replica.execute("keep_alive", session=session).code is Code.SESSION_LOST
    assert replica.execute("close_session", session=session).code is Code.SESSION_LOST
    assert replica.state.revision == 0


def test_a_sessions_number_is_never_reused() -> None:
    replica = Replica()
    first = replica.session()
    replica.execute("close_session", session=first)
    replica.state.commit()
    assert replica.restart().session() == first + 1


def test_a_session_belongs_to_one_certificate_name() -> None:
    replica = Replica()
    session = replica.session("anna")
    for op in ("keep_alive", "close_session"):
        assert replica.execute(op, {"author": "bert"}, session=session).code is Code.DENIED
    place = {"session": session, "first": 1, "author": "bert"}
    assert replica.execute("put", place, key=b"k", value=b"1").code is Code.DENIED
    assert put(replica, session, 1, b"2").code is Code.OK


# -- time ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(("late", "code"), [(-1, Code.OK), (0, Code.SESSION_LOST)])
def test_a_session_expires_after_its_ttl_without_use(late: int, code: Code) -> None:
    replica = Replica()
    session = replica.session()
    replica.cluster_time_ms = 1_000
    put(replica, session, 1, b"1")
    assert replica.state.sessions.next_expiry() == 1_000 + LIMITS.session_ttl_ms
    replica.cluster_time_ms = 1_000 + LIMITS.session_ttl_ms + late
    replica.apply_entry(EntryKind.EXPIRE)
    assert put(replica, session, 2, b"2").code is code


def test_a_keep_alive_counts_as_use() -> None:
    replica = Replica()
    session = replica.session()
    replica.cluster_time_ms = LIMITS.session_ttl_ms - 1
    replica.execute("keep_alive", session=session)
    replica.cluster_time_ms = LIMITS.session_ttl_ms + 1
    replica.apply_entry(EntryKind.EXPIRE)
    assert put(replica, session, 1, b"1").code is Code.OK


def test_only_an_entry_ends_a_session() -> None:
    """Time does not pass until an entry carries it."""
    replica = Replica()
    session = replica.session()
    replica.cluster_time_ms = 10 * LIMITS.session_ttl_ms
    assert put(replica, session, 1, b"1").code is Code.OK
    assert replica.state.sessions.next_expiry() == 11 * LIMITS.session_ttl_ms


def test_an_ended_session_stays_ended_after_a_restart() -> None:
    replica = Replica()
    session = replica.session()
    replica.state.commit()
    replica.cluster_time_ms = LIMITS.session_ttl_ms
    replica.apply_entry(EntryKind.EXPIRE)
    replica.state.commit()
    again = replica.restart()
    assert len(again.state.sessions) == 0
    assert put(again, session, 1, b"1").code is Code.SESSION_LOST


# -- limits --------------------------------------------------------------------------------------
def test_sessions_are_limited_to_1000_per_name_and_10000_in_all() -> None:
    sessions = Sessions(LIMITS, Records({}), 0)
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


def test_a_name_at_its_limit_gives_up_its_longest_idle_session() -> None:
    replica = Replica(ClusterLimits(sessions_per_name_max=3))
    first, second, third = (replica.session("anna") for _ in range(3))
    other = replica.session("bert")
    replica.cluster_time_ms += SESSION_IDLE_MS - 1
    assert replica.execute("open_session", {"author": "anna"}).code is Code.SESSIONS_FULL
    replica.cluster_time_ms += 1
    replica.execute("keep_alive", {"author": "anna"}, session=first)
    place = {"session": second, "first": 1, "author": "anna"}
    replica.session("anna")
    assert replica.execute("put", place, key=b"k", value=b"1").code is Code.SESSION_LOST
    for held, author in ((first, "anna"), (third, "anna"), (other, "bert")):
        assert replica.execute("keep_alive", {"author": author}, session=held).code is Code.OK
    assert replica.state.revision == 0


def test_if_all_sessions_are_taken_the_name_with_most_gives_one_up() -> None:
    """A flood under one name takes nothing from names with fewer sessions.

    It does not matter how long these are idle.
    """
    sessions = Sessions(ClusterLimits(sessions_max=6, sessions_per_name_max=6), Records({}), 0)
    quiet = sessions.open("quiet", 0)
    assert quiet is not None
    opened = [sessions.open("many", tick) for tick in (10, 10, 10, 10, 10, *[5_000] * 20)]
    assert (
        len([number for number in opened if number]) == 10
    )  # then all sessions of `many` are in use
    assert sessions.use(quiet, "quiet", 6_000) is not Code.SESSION_LOST
    assert sessions.open("new", 7_999) is None
    assert sessions.open("new", 8_000)
    assert [sessions.count_owned_by(name) for name in ("many", "new", "quiet")] == [4, 1, 1]


def test_replicas_give_up_the_same_session_whatever_their_history() -> None:
    """One replica was restarted and has the sessions in another order."""
    limits = ClusterLimits(sessions_per_name_max=4)
    replicas = Replica(limits), Replica(limits)
    for replica in replicas:
        held = [replica.session() for _ in range(4)]
        for session in reversed(held):
            replica.execute("keep_alive", session=session)
        replica.state.commit()
    replicas = replicas[0], replicas[1].restart()
    for replica in replicas:
        replica.cluster_time_ms = 2 * SESSION_IDLE_MS
        replica.session()
        replica.session()
    assert replicas[0].state.records.packed() == replicas[1].state.records.packed()


def test_a_request_is_one_thing_in_its_session() -> None:
    """It is executed once as a whole, and its sequences belong to it alone."""
    replica = Replica()
    session = replica.session()
    ops = tuple(("put", b"k%d" % n, b"") for n in range(3))
    place = {"session": session, "first": 5, "lowest": 1}
    answers = replica.request(*ops, **place)
    assert [answer.result for answer in answers] == [1, 2, 3]
    assert replica.request(*ops, **place) == answers
    others = ((5, 2), (5, 4), (4, 2), (6, 1), (7, 3), (1, 9), (5, 3))
    for first, count in others:
        again = (ops * 3)[1 : count + 1]
        refused = replica.request(*again, session=session, first=first)
        assert {answer.code for answer in refused} == {Code.SEQUENCE_REUSED}, (first, count)
    assert replica.state.revision == 3
    assert replica.request(*ops[:1], session=session, first=4)[0].result == 4
    assert replica.request(*ops[:1], session=session, first=8)[0].result == 5


@pytest.mark.parametrize("lowest", [2, 5, 9, 10, 1_000, 2**62])
def test_answers_below_lowest_are_forgotten(lowest: int) -> None:
    replica = Replica()
    number = replica.session()
    for sequence in (1, 2, 3, 5, 8, 9):
        put(replica, number, sequence, b"1")
    put(replica, number, lowest, b"1", lowest=lowest)
    session = replica.state.sessions._sessions[number]
    kept = {s for s in (1, 2, 3, 5, 8, 9, lowest) if s >= lowest}
    assert set(session._responses) == set(session._sequences) == kept


def test_no_write_of_a_forgotten_request_is_executed_again() -> None:
    """The client settles the first half of a request, and sends the second half again."""
    replica = Replica()
    session = replica.session()
    ops = tuple(("put", b"k", b"%d" % n) for n in range(4))
    replica.request(*ops, session=session, first=1)
    again = replica.request(*ops[2:], session=session, first=3, lowest=3)
    assert {answer.code for answer in again} == {Code.STALE}
    assert replica.state.revision == 4
    assert put(replica, session, 5, b"next", lowest=3).result == 5


def test_recorded_answers_are_part_of_the_state_hash() -> None:
    """Replicas with the same keys but other recorded answers would diverge at the next retry."""
    replicas = Replica(), Replica()
    for sequence, replica in enumerate(replicas, 1):
        put(replica, replica.session(), sequence, b"1")
    assert replicas[0].state.id_sum == replicas[1].state.id_sum
    assert replicas[0].state.state_hash != replicas[1].state.state_hash


def test_ids_skip_only_at_the_first_entry_of_a_leader() -> None:
    """A leader also writes a NOOP every second while leases exist."""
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
            wall_ms=0,
            payload=b"",
        )
    )
    assert replica.session() > first + 2


@pytest.mark.parametrize(
    ("level", "code"), [(FEATURE_LEVEL_3, Code.SESSIONS_FULL), (FEATURE_LEVEL_4, Code.OK)]
)
def test_an_admin_gets_a_session_while_others_use_all(level: int, code: Code) -> None:
    replica = Replica(ClusterLimits(sessions_max=2, sessions_per_name_max=2))
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(level, b"a nonce."))
    write_as(replica, Caller("flood"), ("open_session",), ("open_session",))
    assert write_as(replica, Caller("web"), ("open_session",))[0].code is Code.SESSIONS_FULL
    assert write_as(replica, Caller("root", True), ("open_session",))[0].code is code
    assert len(replica.state.sessions) == 2


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("level", [FEATURE_LEVEL_3, FEATURE_LEVEL_4])
def test_a_user_whose_answers_take_too_much_memory_loses_its_oldest_session(
    level: int, restarts: bool
) -> None:
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(level, b"a nonce."))
    other = replica.session("bert")
    oldest, newer, current = (replica.session("anna") for _ in range(3))
    for number in (oldest, newer):
        _remember(replica.state.sessions, number, 1, MAX_SESSION_BYTES_PER_PRINCIPAL // 2)
    if restarts:
        replica.state.commit()
        replica = replica.restart()

    place = {"session": current, "first": 1, "author": "anna"}
    assert replica.execute("put", place, key=b"k", value=b"1").code is Code.OK

    expected = Code.SESSION_LOST if level >= FEATURE_LEVEL_4 else Code.OK
    assert replica.execute("keep_alive", {"author": "anna"}, session=oldest).code is expected
    for number, author in ((newer, "anna"), (current, "anna"), (other, "bert")):
        assert replica.execute("keep_alive", {"author": author}, session=number).code is Code.OK


def test_acknowledged_answers_do_not_count_against_the_memory_limit() -> None:
    sessions = Sessions(LIMITS, Records({}), 0)
    sessions.open("anna", 0)
    busy = sessions.open("anna", 0)
    assert busy is not None
    for sequence in range(1, 10):
        _remember(sessions, busy, sequence, MAX_SESSION_BYTES_PER_PRINCIPAL // 4)
        sessions.limit_memory("anna", busy)
    assert len(sessions) == 2


def _remember(sessions: Sessions, number: int, sequence: int, size: int) -> None:
    """Record an answer of `size` bytes for anna, who has received all earlier ones."""
    session = sessions.use(number, "anna", 0)
    assert not isinstance(session, Code)
    session.acknowledge(sequence)
    sessions.record(number, session, CachedResponse(sequence, 1, b"", bytes(size)))

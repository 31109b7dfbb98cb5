"""Tests that small but expensive requests cannot monopolize the state machine.

A turn must stay short. Work is measured in function calls and store reads, because both are
deterministic.
"""

import weakref
from cProfile import Profile
from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import INT_MAX, MAX_IMPLICIT_KEYS, MIB, SECOND
from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv._protocol.results import TxnResult
from dkv._protocol.schema import RawOp
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import MAX_TXN_READ_BYTES, WATCH_RESPONSE_BYTES
from dkv_actors.core.messages.address import GATEWAY, Instant
from dkv_actors.core.messages.entries import EntryKind, create_entry, pack_bootstrapped
from dkv_actors.core.messages.messages import Apply, AwaitChanges, ClientRead, Read
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, pack_batch, pack_request
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.state_machine import StateMachine
from dkv_actors.state_machine.watches import Watches
from tests.support.actors.replica import Replica
from tests.support.protocol.requests import txn
from tests.support.stores import MemoryStateStore, MemoryStores


class CountingStore(MemoryStateStore):
    """Counts reads, and scans one version at a time, as the real store does with large values."""

    read_count = 0

    def scan(self, after: int, size: int = 0, through: int = INT_MAX) -> list[Version]:
        return super().scan(after, size, through)[:1]

    def version(self, row: int) -> Version:
        self.read_count += 1
        return super().version(row)


def count_calls(profile: Profile) -> int:
    return sum(entry.callcount for entry in profile.getstats())


def create_replica(keys: int, value: bytes) -> tuple[Replica, CountingStore]:
    """Return a replica with the keys k0, k1 and so on, and its store."""
    replica = Replica()
    store = CountingStore(replica.disk, 1)
    replica.state = State(store, replica.limits)
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    for number in range(keys):
        replica.put(b"k%d" % number, value)
    return replica, store


def run_read_turn(replica: Replica, read: RawOp) -> list[Any]:
    """Submit 20 copies of a read on each of two connections, and return one turn's responses."""
    machine = StateMachine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())
    batches = [
        Read(batch, 0, (ClientRead(b"%d" % batch, 2, pack([read]), TRUSTED_CALLER),) * 20)
        for batch in (1, 2)
    ]
    outbox = machine.handle(batches, Instant(1, 1))
    return [response for _destination, msg in outbox for response in getattr(msg, "responses", ())]


@pytest.mark.parametrize("ranges", [1, 2], ids=["served", "rejected"])
@pytest.mark.ci
def test_turn_serves_only_one_read_that_compares_thousands_of_values(ranges: int) -> None:
    replica, _store = create_replica(3_000, b"")
    _name, body = txn(when=(("value", "=", b"", b"k", b"l"),) * ranges)
    assert len(run_read_turn(replica, ("read_txn", body))) == 1


@pytest.mark.ci
def test_turn_loads_few_large_values_even_for_keys_only_list() -> None:
    replica, store = create_replica(30, bytes(MIB))
    # `full` adds metadata, such as each key's author, which is stored with the value.
    run_read_turn(replica, operation("list", keys_only=True, full=True))
    assert store.read_count < 30
    _items, key_count, *_ = replica.read("list", keys_only=True, full=True).result
    assert key_count == 30


def test_request_does_not_reload_large_value_for_each_operation() -> None:
    replica, store = create_replica(1, bytes(MIB))
    compares = [txn(when=(("value", ">", bytes(size), b"k0"),)) for size in range(200)]
    assert all(TxnResult(*response.result).succeeded for response in replica.request(*compares))
    assert {response.code for response in replica.request(*[("add", b"k0")] * 200)} == {
        Code.CONDITION_FAILED
    }
    assert store.read_count < 10


@pytest.mark.parametrize(("excess_bytes", "code"), [(0, Code.OK), (1, Code.TXN_TOO_LARGE)])
def test_bytes_compared_by_transaction_are_limited(excess_bytes: int, code: Code) -> None:
    replica, _store = create_replica(2, bytes(MAX_TXN_READ_BYTES // 2 + excess_bytes))
    compares = tuple(("value", ">", b"", key) for key in (b"k0", b"k1"))
    assert replica.request(txn(when=compares))[0].code is code


@pytest.mark.parametrize(("gets", "code"), [(2, Code.OK), (3, Code.TXN_TOO_LARGE)])
def test_bytes_read_by_transaction_are_limited(gets: int, code: Code) -> None:
    replica, _store = create_replica(1, bytes(MAX_TXN_READ_BYTES // 2))
    _name, body = txn(*[("get", b"k0")] * gets)
    assert replica.read("read_txn", body=body).code is code


def create_replica_with_lease(keys: int) -> Replica:
    """Return a replica whose lease 1 has the keys k0000, k0001 and so on."""
    replica, _store = create_replica(0, b"")
    replica.request(("lease_grant", 1, 60_000))
    replica.request(
        *[operation("put", key=b"k%04d" % number, value=b"", lease=1) for number in range(keys)]
    )
    return replica


@pytest.mark.ci
def test_lease_expiry_entry_deletes_limited_number_of_keys() -> None:
    replica = create_replica_with_lease(MAX_IMPLICIT_KEYS)
    replica.request(("lease_grant", 2, 60_000), operation("put", key=b"other", value=b"", lease=2))
    replica.cluster_time_ms += 60_000
    for remaining_leases in ([2], []):
        replica.apply_entry(EntryKind.EXPIRE)
        assert [*replica.state.leases.by_id] == remaining_leases


@pytest.mark.ci
def test_rejected_revoke_makes_no_function_call_per_key() -> None:
    replica = create_replica_with_lease(4_096)
    profile = Profile()
    failing_txn = txn(("delete", b"k0007"), ("lease_revoke", 1), ("lease_revoke", 2))
    responses = profile.runcall(replica.request, *[failing_txn] * 10)
    assert {response.code for response in responses} == {Code.LEASE_NOT_FOUND}
    assert count_calls(profile) < 4_096


@pytest.mark.parametrize(
    ("keys", "code"),
    [
        # The revoke exceeds the size limit before it reaches the conflicting key.
        ((b"k4095", b"x"), Code.TXN_TOO_LARGE),
        ((b"k4094", b"x"), Code.INVALID),
        ((b"x",), Code.TXN_TOO_LARGE),
    ],
)
@pytest.mark.ci
def test_revoke_reports_first_error_in_key_order(keys: tuple[bytes, ...], code: Code) -> None:
    """A transaction can change at most 4,096 keys, and cannot both put and delete a key."""
    puts = tuple(("put", key, b"") for key in keys)
    replica = create_replica_with_lease(4_096)
    assert replica.request(txn(*puts, ("lease_revoke", 1)))[0].code is code


def test_total_size_of_copied_keys_is_limited() -> None:
    replica, _store = create_replica(300, b"")
    assert replica.execute("copy", prefix=b"k", to=bytes(4_000)).code is Code.TXN_TOO_LARGE
    assert replica.execute("copy", prefix=b"k", to=bytes(3_000)).result == 300


class WatchHarness:
    """Runs the watches of a replica. A poll is identified by its batch number."""

    def __init__(self, replica: Replica) -> None:
        # The runner spreads the state machine's long-running work over several turns.
        self.runner = JobRunner(replica.state)
        self.watches = Watches(self.runner)

    def add_poll(self, batch: int, principal: str, revision: int, end: bytes = b"") -> None:
        """Add a poll of the keys before `end`. By default, each poll has a distinct range."""
        poll = operation("watch", end=end or b"z%d" % batch, revision=revision)
        self.watches.add(
            AwaitChanges(batch, 1_000, pack([poll]), Caller(principal, "reader"), 60_000)
        )

    def run_turn(self) -> dict[int, bytes]:
        """Run one turn, and return its responses by batch number."""
        self.runner.outbox = []
        self.watches.wake()
        self.runner.run()
        return {msg.batch: msg.responses[0] for to, msg in self.runner.outbox if to is GATEWAY}


@pytest.mark.parametrize("end", [b"z", b""], ids=["one range", "separate ranges"])
@pytest.mark.parametrize("cause", ["a put", "timeout"])
@pytest.mark.ci
def test_mass_completion_of_polls_is_spread_over_short_turns(cause: str, end: bytes) -> None:
    """Each response triggers a new poll, so a burst would queue thousands of polls before a put."""
    replica, _store = create_replica(0, b"")
    harness = WatchHarness(replica)
    profile = Profile()
    for batch in range(1, 5_001):
        harness.add_poll(batch, "anna", 1, end)
    assert not harness.run_turn()
    if cause == "timeout":
        harness.runner.now_us = SECOND
    else:
        replica.put(b"k", b"")
    counts = [len(profile.runcall(harness.run_turn))]
    assert count_calls(profile) < 10_000
    while harness.watches:
        harness.runner.now_us = max(harness.runner.now_us, harness.runner.deadline)
        counts.append(len(harness.run_turn()))
    assert max(counts) <= 50
    assert (sum(counts), len(harness.watches), harness.watches._groups) == (5_000, 0, {})


def test_burst_of_writes_does_not_postpone_watch_events() -> None:
    """The clock stands still in this test, so a poll that waited for a timer would not complete."""
    replica, _store = create_replica(0, b"")
    harness = WatchHarness(replica)
    for batch in range(1, 301):
        harness.add_poll(batch, "anna", 1, b"z")
    replica.request(("put", b"k", b""), *[("put", b"z", b"")] * 99)
    assert sum(len(harness.run_turn()) for _ in range(10)) == 300


def test_waking_watches_does_not_check_every_key_against_every_range() -> None:
    replica, _store = create_replica(0, b"")
    harness = WatchHarness(replica)
    profile = Profile()
    for batch in range(1, 257):
        harness.add_poll(batch, "anna", 1)
    for first in range(0, 4_000, 100):
        replica.request(*[("put", b"%d" % (first + number), b"") for number in range(100)])
    profile.runcall(harness.watches.wake)
    assert count_calls(profile) < 4_000


def test_turn_builds_only_one_large_watch_response() -> None:
    replica, _store = create_replica(1, bytes(MIB))
    harness = WatchHarness(replica)
    for batch in range(1, 100):
        harness.add_poll(batch, "anna", 1)
    assert len(harness.run_turn()) == 1


def test_watch_response_size_is_limited() -> None:
    replica, _store = create_replica(6, bytes(WATCH_RESPONSE_BYTES // 4))
    harness = WatchHarness(replica)
    harness.add_poll(1, "reader", 1)
    events, *_position = unpack_response(harness.run_turn()[1]).results[0]
    assert len(events) == 4


def test_no_value_is_loaded_for_poll_past_its_deadline() -> None:
    replica, _store = create_replica(1, bytes(MIB))
    harness = WatchHarness(replica)
    harness.add_poll(1, "early", 1)
    harness.runner.now_us = 61 * SECOND
    harness.add_poll(2, "late", 1)
    responses = harness.run_turn()
    assert unpack_response(responses[1]).errors[0].code == Code.BUSY
    assert len(responses[2]) > MIB


def test_removed_polls_are_freed_while_others_are_queued() -> None:
    replica, _store = create_replica(1, b"")
    harness = WatchHarness(replica)
    for batch in range(1, 100):
        harness.add_poll(batch, "reader", 2 + batch % 2)
    references = [weakref.ref(harness.watches._polls[batch]) for batch in (50, 51)]
    for batch in range(3, 100):
        harness.watches.remove(batch)
    assert [reference() for reference in references] == [None, None]
    assert [*harness.run_turn()] == [2]


@pytest.mark.parametrize("revision", [30, 31], ids=["in history", "recent"])
def test_polls_of_one_principal_do_not_starve_another(revision: int) -> None:
    replica, _store = create_replica(30, bytes(MIB // 4))
    harness = WatchHarness(replica)
    for batch in range(1, 100):
        harness.add_poll(batch, "greedy", 1 + batch % 20)
    harness.run_turn()
    replica.put(b"k", b"")
    harness.add_poll(100, "modest", revision)
    assert 100 in harness.run_turn() | harness.run_turn()


def count_calls_per_turn(machine: StateMachine, *messages: Any) -> list[int]:
    """Run turns until the actor is idle, and return the number of function calls in each."""
    counts: list[int] = []
    # A deadline of 0 means that the state machine has more work to do.
    while not counts or not machine.deadline:
        profile = Profile()
        profile.runcall(machine.handle, [] if counts else [*messages], Instant(1, 1))
        counts.append(count_calls(profile))
    return counts


def prepare_apply(replica: Replica, *ops: RawOp) -> tuple[StateMachine, Apply]:
    """Return a state machine for the replica, and a message that applies these operations."""
    state = replica.state
    batch = pack_batch("n1", 1, 1, (pack_request("", 0, 0, 0, ops),))
    entry = create_entry(
        state.checksum,
        index=state.applied_index + 1,
        term=state.term,
        kind=EntryKind.COMMANDS,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=batch,
    )
    return StateMachine(state, MemoryStores(replica.disk), "n1", 1, Counters()), Apply((entry,))


@pytest.mark.ci
def test_turn_scans_full_session_table_only_few_times() -> None:
    replica, _store = create_replica(0, b"")
    # Open as many sessions as one user may have.
    for _ in range(replica.limits.sessions_per_name_max):
        replica.state.sessions.open("", 0)
    machine, msg = prepare_apply(replica, *[("open_session",)] * 300)
    assert max(count_calls_per_turn(machine, msg)) < 60_000


@pytest.mark.ci
def test_status_does_not_show_hash_of_partially_applied_entry() -> None:
    replica, _store = create_replica(4_000, b"")
    machine, msg = prepare_apply(replica, *[operation("delete_range", limit=1_000)] * 4)
    before = machine.status()
    machine.handle([msg], Instant(1, 1))
    assert machine.status().state_hash == before.state_hash


def test_repeatedly_recreated_key_is_stored_once_in_memory() -> None:
    replica, _store = create_replica(0, b"")
    replica.request(*[("put", bytes(4_000), b""), ("delete", bytes(4_000))] * 10)
    keys = replica.state.keys
    assert len({id(key) for key in keys.creations.keys + keys.deletions.keys}) == 1


@pytest.mark.ci
def test_search_of_recent_deletions_is_charged_to_work_budget() -> None:
    """The budget adds up the estimated CPU time of a turn, and ends the turn when it is spent."""
    replica, _store = create_replica(1_000, b"")
    replica.execute("delete_range", limit=1_000)
    spent_before_us = replica.state.budget.spent_us
    assert replica.read("get", key=b"a", revision=1).result is None
    assert replica.state.budget.spent_us - spent_before_us > 50

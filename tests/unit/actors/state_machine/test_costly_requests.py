"""Small requests that cost much work keep the state machine from nobody else."""

import weakref
from cProfile import Profile
from typing import Any

import pytest

from dkv.counters import Counters
from dkv.errors import Code
from dkv.kv.leases import MAX_EXPIRED_KEYS_PER_ENTRY
from dkv.kv.response import unpack_response
from dkv.kv.state import State
from dkv.kv.version import Version
from dkv.kv.version_cache import MAX_CACHED_ITEM_BYTES, VersionCache
from dkv.limits import (
    INT_MAX,
    MAX_KEYS_PER_REQUEST,
    MAX_THROTTLED_DELETE_KEYS,
    MAX_TXN_READ_BYTES,
    MIB,
    SECOND,
    WATCH_RESPONSE_BYTES,
)
from dkv.messages.address import Instant
from dkv.messages.entries import (
    NO_CERTIFICATE,
    Caller,
    EntryKind,
    create_entry,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.messages.messages import Apply, AwaitChanges, ClientRead, Read
from dkv.packing import pack
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3, FEATURE_LEVEL_4
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.state_machine import StateMachine
from dkv_actors.state_machine.watches import Watches
from tests.support.replica import Replica
from tests.support.requests import txn
from tests.support.stores import MemoryStateStore, MemoryStores


class CountingStore(MemoryStateStore):
    """It counts reads. A slice has one version, as in a real store with large values."""

    reads = 0

    def scan(self, after: int, size: int = 0, through: int = INT_MAX) -> list[Version]:
        return super().scan(after, size, through)[:1]

    def version(self, row: int) -> Version:
        self.reads += 1
        return super().version(row)


def filled(keys: int, value: bytes) -> tuple[Replica, CountingStore]:
    """Return a replica with the keys k0, k1 and so on, and its store."""
    replica = Replica()
    store = CountingStore(replica.disk, 1)
    replica.state = State(store, replica.limits)
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    for number in range(keys):
        replica.put(b"k%d" % number, value)
    return replica, store


def one_turn(replica: Replica, read: RawOp) -> list[Any]:
    """Return the answers that two batches of this read get in one turn."""
    machine = StateMachine(replica.state, MemoryStores(replica.disk), "n1", 1, Counters())
    batches = [
        Read(batch, 0, (ClientRead(b"%d" % batch, 2, pack([read]), NO_CERTIFICATE),) * 20)
        for batch in (1, 2)
    ]
    out = machine.handle(batches, Instant(1, 1))
    return [answer for _to, msg in out for answer in getattr(msg, "responses", ())]


@pytest.mark.parametrize("ranges", [1, 2], ids=["answered", "refused"])
def test_a_turn_ends_after_one_read_that_compares_thousands_of_values(ranges: int) -> None:
    replica, _store = filled(3_000, b"")
    _name, body = txn(when=(("value", "=", b"", b"k", b"l"),) * ranges)
    assert len(one_turn(replica, ("read", body))) == 1


def test_a_turn_reads_few_large_values_even_if_it_returns_none() -> None:
    replica, store = filled(30, bytes(MIB))
    one_turn(replica, operation("list", keys_only=True, full=True))
    assert store.reads < 30
    assert replica.read("list", keys_only=True, full=True).result[1] == 30


def test_a_request_does_not_read_a_large_value_again_and_again() -> None:
    replica, store = filled(1, bytes(MIB))
    compares = [txn(when=(("value", ">", bytes(size), b"k0"),)) for size in range(200)]
    assert all(answer.result[0] for answer in replica.request(*compares))
    assert {x.code for x in replica.request(*[("add", b"k0")] * 200)} == {Code.CONDITION_FAILED}
    assert store.reads < 10


@pytest.mark.parametrize(("more", "code"), [(0, Code.OK), (1, Code.TXN_TOO_LARGE)])
def test_a_transaction_compares_values_up_to_a_limit(more: int, code: Code) -> None:
    replica, _store = filled(2, bytes(MAX_TXN_READ_BYTES // 2 + more))
    compares = tuple(("value", ">", b"", key) for key in (b"k0", b"k1"))
    assert replica.request(txn(when=compares))[0].code is code


@pytest.mark.parametrize(("gets", "code"), [(2, Code.OK), (3, Code.TXN_TOO_LARGE)])
def test_a_transaction_gets_values_up_to_a_limit(gets: int, code: Code) -> None:
    replica, _store = filled(1, bytes(MAX_TXN_READ_BYTES // 2))
    _name, body = txn(*[("get", b"k0")] * gets)
    assert replica.read("read", body=body).code is code


def leased(keys: int) -> Replica:
    """Return a replica whose lease 1 has the keys k0000, k0001 and so on."""
    replica, _store = filled(0, b"")
    replica.request(("grant", 1, 60_000))
    replica.request(*[("put", b"k%04d" % number, b"", None, 1) for number in range(keys)])
    return replica


def test_a_tick_deletes_a_limited_number_of_keys() -> None:
    replica = leased(MAX_EXPIRED_KEYS_PER_ENTRY)
    replica.request(("grant", 2, 60_000), ("put", b"more", b"", None, 2))
    replica.cluster_time_ms += 60_000
    for left in ([2], []):
        replica.apply_entry(EntryKind.EXPIRE)
        assert [*replica.state.leases.by_id] == left


def test_a_refused_revoke_makes_no_call_per_key() -> None:
    replica = leased(4_096)
    profile = Profile()
    refused = txn(("delete", b"k0007"), ("revoke", 1), ("revoke", 2))
    answers = profile.runcall(replica.request, *[refused] * 10)
    assert {answer.code for answer in answers} == {Code.NO_SUCH_LEASE}
    assert sum(entry.callcount for entry in profile.getstats()) < 4_096


@pytest.mark.parametrize(
    ("keys", "code"),
    [
        ((b"k4095", b"x"), Code.TXN_TOO_LARGE),  # there is no room before it comes to that key
        ((b"k4094", b"x"), Code.INVALID),
        ((b"x",), Code.TXN_TOO_LARGE),
    ],
)
def test_a_revoke_is_refused_for_its_first_obstacle(keys: tuple[bytes, ...], code: Code) -> None:
    puts = tuple(("put", key, b"") for key in keys)
    assert leased(4_096).request(txn(*puts, ("revoke", 1)))[0].code is code


def test_long_keys_count_against_the_size_of_a_cache() -> None:
    cache = VersionCache()
    keys = [b"%04d" % number * 1_024 for number in range(5_000)]
    for key in keys:
        cache.put(key, 1, b"")
    assert (cache.get(keys[0], 1), cache.get(keys[-1], 1)) == (None, b"")


def test_a_large_result_is_not_cached() -> None:
    cache = VersionCache()
    cache.put(b"large", 1, bytes(MAX_CACHED_ITEM_BYTES + 1))
    assert cache.get(b"large", 1) is None


def test_a_copy_cannot_make_megabytes_of_keys() -> None:
    replica, _store = filled(300, b"")
    assert replica.execute("copy", prefix=b"k", to=bytes(4_000)).code is Code.TXN_TOO_LARGE
    assert replica.execute("copy", prefix=b"k", to=bytes(3_000)).result == 300


class Watched:
    """The watches of a replica, and their runner."""

    def __init__(self, replica: Replica) -> None:
        self.runner = JobRunner(replica.state)
        self.watches = Watches(self.runner)

    def ask(self, batch: int, name: str, revision: int, end: bytes = b"") -> None:
        """Add a poll of all keys, with a range of its own unless `end` is given."""
        poll = operation("watch", end=end or b"z%d" % batch, revision=revision)
        self.watches.add(AwaitChanges(batch, 1_000, pack([poll]), Caller(name), 60_000))

    def turn(self) -> dict[int, bytes]:
        """Return the answers of one turn, by batch."""
        self.runner.out = []
        self.watches.wake()
        self.runner.run()
        return {msg.batch: msg.responses[0] for _to, msg in self.runner.out}


@pytest.mark.parametrize("end", [b"z", b""], ids=["one range", "separate ranges"])
@pytest.mark.parametrize("cause", ["a put", "time"])
def test_thousands_of_polls_that_end_together_take_many_short_turns(cause: str, end: bytes) -> None:
    """Each answer brings another poll, and a put would queue after thousands of them."""
    replica, _store = filled(0, b"")
    node = Watched(replica)
    profile = Profile()
    for batch in range(1, 5_001):
        node.ask(batch, "crowd", 1, end)
    assert not node.turn()
    if cause == "time":
        node.runner.now_us = SECOND
    else:
        replica.put(b"k", b"")
    counts = [len(profile.runcall(node.turn))]
    assert sum(entry.callcount for entry in profile.getstats()) < 10_000
    while node.watches:
        node.runner.now_us = max(node.runner.now_us, node.runner.deadline)
        counts.append(len(node.turn()))
    assert max(counts) <= 50
    assert (sum(counts), len(node.watches), node.watches._groups) == (5_000, 0, {})


def test_many_writes_do_not_make_events_wait_for_the_clock() -> None:
    replica, _store = filled(0, b"")
    node = Watched(replica)
    for batch in range(1, 301):
        node.ask(batch, "crowd", 1, b"z")
    replica.request(("put", b"k", b""), *[("put", b"z", b"")] * 99)
    assert sum(len(node.turn()) for _ in range(10)) == 300


def test_a_large_revision_does_not_pay_for_each_key_in_each_range() -> None:
    replica, _store = filled(0, b"")
    node = Watched(replica)
    profile = Profile()
    for batch in range(1, 257):
        node.ask(batch, "crowd", 1)
    for first in range(0, 4_000, 100):
        replica.request(*[("put", b"%d" % (first + number), b"") for number in range(100)])
    profile.runcall(node.watches.wake)
    assert sum(entry.callcount for entry in profile.getstats()) < 4_000


def test_a_turn_makes_few_large_answers() -> None:
    node = Watched(filled(1, bytes(MIB))[0])
    for batch in range(1, 100):
        node.ask(batch, "crowd", 1)
    assert len(node.turn()) == 1


def test_an_answer_to_a_poll_ends_when_its_bytes_are_full() -> None:
    node = Watched(filled(6, bytes(WATCH_RESPONSE_BYTES // 4))[0])
    node.ask(1, "reader", 1)
    _errors, _revision, ((events, *_cursor),) = unpack_response(node.turn()[1])
    assert len(events) == 4


def test_no_value_is_read_for_a_poll_whose_client_has_given_up() -> None:
    node = Watched(filled(1, bytes(MIB))[0])
    node.ask(1, "early", 1)
    node.runner.now_us = 61 * SECOND
    node.ask(2, "late", 1)
    answers = node.turn()
    assert unpack_response(answers[1])[0][0].code == Code.BUSY
    assert len(answers[2]) > MIB


def test_forgotten_polls_take_no_memory_while_others_keep_the_node_busy() -> None:
    node = Watched(filled(1, b"")[0])
    for batch in range(1, 100):
        node.ask(batch, "reader", 1 + batch % 2)
    gone = [weakref.ref(node.watches._polls[batch]) for batch in (50, 51)]
    for batch in range(3, 100):
        node.watches.remove(batch)
    assert [poll() for poll in gone] == [None, None]
    assert [*node.turn()] == [2]


@pytest.mark.parametrize("revision", [30, 31], ids=["in history", "recent"])
def test_the_polls_of_one_name_do_not_keep_events_from_another(revision: int) -> None:
    replica, _store = filled(30, bytes(MIB // 4))
    node = Watched(replica)
    for batch in range(1, 100):
        node.ask(batch, "greedy", 1 + batch % 20)
    node.turn()
    replica.put(b"k", b"")
    node.ask(100, "modest", revision)
    assert 100 in node.turn() | node.turn()


def calls_per_turn(machine: StateMachine, *letters: Any) -> list[int]:
    """Run turns while there is work, and return the number of calls in each."""
    counts: list[int] = []
    while not counts or not machine.deadline:
        profile = Profile()
        profile.runcall(machine.handle, [] if counts else [*letters], Instant(1, 1))
        counts.append(sum(entry.callcount for entry in profile.getstats()))
    return counts


def applying(replica: Replica, *ops: RawOp) -> tuple[StateMachine, Apply]:
    """Return a machine for the replica, and a letter with an entry of these operations."""
    state = replica.state
    batch = pack_batch("n1", 1, 1, (pack_request("", 0, 0, 0, ops),))
    entry = create_entry(
        state.checksum,
        index=state.applied_index + 1,
        term=state.term,
        kind=EntryKind.COMMANDS,
        cluster_time_ms=0,
        wall_ms=0,
        payload=batch,
    )
    return StateMachine(state, MemoryStores(replica.disk), "n1", 1, Counters()), Apply((entry,))


def test_a_turn_searches_a_full_table_of_sessions_only_a_few_times() -> None:
    replica, _store = filled(0, b"")
    for _ in range(replica.limits.sessions_per_name_max):
        replica.state.sessions.open("", 0)
    assert max(calls_per_turn(*applying(replica, *[("open_session",)] * 300))) < 60_000


def test_the_facts_show_no_hash_of_a_part_of_an_entry() -> None:
    replica, _store = filled(4_000, b"")
    machine, msg = applying(replica, *[operation("delete_range", limit=1_000)] * 4)
    before = machine.status()
    machine.handle([msg], Instant(1, 1))
    assert machine.status()["state_hash"] == before["state_hash"]


def test_a_key_that_is_put_and_deleted_again_and_again_is_in_memory_once() -> None:
    replica, _store = filled(0, b"")
    replica.request(*[("put", bytes(4_000), b""), ("delete", bytes(4_000))] * 10)
    keys = replica.state.keys
    assert len({id(key) for key in keys.creations.keys + keys.deletions.keys}) == 1


def test_a_search_through_recent_deletions_counts_as_work() -> None:
    replica, _store = filled(1_000, b"")
    replica.execute("delete_range", limit=1_000)
    began_us = replica.state.budget.spent_us
    assert replica.read("get", key=b"a", revision=1).result is None
    assert replica.state.budget.spent_us - began_us > 50


@pytest.mark.parametrize("level", [FEATURE_LEVEL_3, FEATURE_LEVEL_4])
def test_one_request_deletes_a_bounded_number_of_keys(level: int) -> None:
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(level))
    ranges = MAX_KEYS_PER_REQUEST // 1_000 + 2
    for batch in range(ranges + 1):
        replica.request(*[("put", b"k%d/%d" % (batch, n), b"") for n in range(1_000)])
    replica.request(("grant", 1, 60_000), *[("put", b"a%d" % n, b"", None, 1) for n in range(100)])
    replica.request(("grant", 2, 60_000), ("put", b"a lock", b"", None, 2))

    ops = [*[("delete_range", b"k")] * ranges, ("revoke", 1), ("revoke", 2)]
    *_, last_range, large_lease, lock = replica.request(*ops)

    assert lock.result == 1
    if level == FEATURE_LEVEL_3:
        assert (last_range.result[0], large_lease.result) == (1_000, 100)
    else:
        assert tuple(last_range.result) == (MAX_THROTTLED_DELETE_KEYS, True)
        assert large_lease.code is Code.TXN_TOO_LARGE
        assert replica.request(("revoke", 1))[0].result == 100

"""Compares the long polls of watches, with random ranges and cursors, to the history of writes."""

from random import Random
from typing import NamedTuple

import pytest

from dkv._limits import MAX_SUB_REVISIONS, MS
from dkv._packing import pack
from dkv._protocol.cursor import Cursor, read_cursor
from dkv._protocol.ops import operation
from dkv._protocol.ranges import KeyRange
from dkv_actors.core.kv.reads.change_search import ChangeSearches
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.limits import WATCH_HINT_RETENTION_US
from dkv_actors.core.messages.address import GATEWAY
from dkv_actors.core.messages.messages import AwaitChanges
from dkv_actors.core.messages.payloads import Caller
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.watches import Watches
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.protocol.requests import txn
from tests.support.protocol.results import WatchEvent


class Change(NamedTuple):
    """A write to a key."""

    version_id: int
    key: bytes


class Poll(NamedTuple):
    """A request for the changes in [start, end) after a version id. An empty `end` is unbounded."""

    start: bytes
    end: bytes
    after_id: int

    def matches(self, change: Change) -> bool:
        is_in_range = self.start <= change.key and (not self.end or change.key < self.end)
        return is_in_range and change.version_id > self.after_id


def generate_key(rng: Random, hot_prefix: int) -> bytes:
    """Return a key that almost always has the hot prefix, so that other prefixes rarely change."""
    prefix = hot_prefix if rng.random() < 0.999 else rng.randrange(4)
    return b"%d/%03d" % (prefix, rng.randrange(400))


def generate_range(rng: Random) -> KeyRange:
    """Return a single key, a whole prefix, or the range from a key to the end of its prefix."""
    key = generate_key(rng, rng.randrange(4))
    start = key[: rng.choice((0, 2, 2, 2, 4))]
    return rng.choice([KeyRange.only(key), KeyRange.under(start), KeyRange(key, key[:1] + b"0")])


def check_response(response: bytes, poll: Poll, history: list[Change]) -> None:
    """Assert that a response has exactly the poll's changes, up to the cursor that it returns."""
    ((raw_events, cursor, *_progress),) = unpack_response(response).results
    events = [WatchEvent(*fields) for fields in raw_events]
    last_id = read_cursor(cursor).version_id
    actual = [
        Change(event.revision * MAX_SUB_REVISIONS + event.sub_revision, event.key)
        for event in events
    ]
    expected = [
        change for change in history if change.version_id <= last_id and poll.matches(change)
    ]
    assert actual == expected


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in (2, 3))]
)
@pytest.mark.ci
def test_each_poll_receives_exactly_the_changes_in_its_range(seed: int) -> None:
    rng = Random(seed)
    replica = create_bootstrapped_replica()
    state = replica.state
    runner = JobRunner(replica.state)
    watches = Watches(runner)
    batch = 0
    history: list[Change] = []
    polls: dict[int, Poll] = {}  # The pending polls, by the batch number that identifies them.
    # The first 60 steps only build up history, and the last 30 let the remaining polls complete.
    for step in range(150):
        if step < 120:
            keys = sorted({generate_key(rng, step // 30) for _ in range(rng.choice((1, 120, 120)))})
            replica.request(txn(*[("put", key, bytes(100)) for key in keys]))
            for version_id, key in enumerate(keys, state.revision * MAX_SUB_REVISIONS):
                history.append(Change(version_id, key))
            watches.wake()
        for _ in range(rng.randrange(20) if 60 < step < 120 else 0):
            batch += 1
            start, end = generate_range(rng)
            after_id = rng.choice(history).version_id
            polls[batch] = Poll(start, end, after_id)
            # A cursor includes the cluster id, which differs for each incarnation (bootstrap or
            # restore) of a cluster.
            cursor = Cursor(state.incarnation.cluster_id, after_id).pack()
            limit = rng.choice((1, 99))
            op = operation("watch", start=start, end=end, cursor=cursor, limit=limit)
            wait_ms = rng.choice((0, 50, 1_000))
            # The poll comes from one of two users, "a" and "b".
            watches.add(
                AwaitChanges(batch, wait_ms, pack([op]), Caller(rng.choice("ab"), "reader"), 60_000)
            )
        if polls and rng.random() < 0.5:
            cancelled_batch = rng.choice(list(polls))
            watches.remove(cancelled_batch)
            del polls[cancelled_batch]
        runner.now_us += 50 * MS
        for _ in range(10):
            runner.run()
        for destination, msg in runner.outbox:
            if destination is not GATEWAY:
                continue
            (response,) = msg.responses
            check_response(response, polls.pop(msg.batch), history)
        runner.outbox.clear()
    # The jobs that maintain the watch hint end some time after the last poll.
    for _ in range(4):
        runner.now_us += WATCH_HINT_RETENTION_US
        runner.run()
    assert (polls, len(watches), len(runner), watches._groups) == ({}, 0, 0, {})


def test_replay_reads_each_version_once(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = create_bootstrapped_replica()
    state = replica.state
    start_revision = state.revision + 1
    keys = [b"%d/%03d" % (number % 2, number) for number in range(100)]
    replica.request(txn(*[("put", key, key) for key in keys]))
    monkeypatch.setattr(state.cache, "get_many", lambda *_: pytest.fail("read a second time"))
    monkeypatch.setattr(ChangeSearches, "advance", lambda *_: None)  # The poll must scan.
    runner = JobRunner(state)
    op = operation("watch", start=b"1/", end=b"10", revision=start_revision)
    Watches(runner).add(AwaitChanges(1, 50, pack([op]), Caller("a", "reader"), 60_000))
    runner.run()
    (response,) = next(msg for to, msg in runner.outbox if to is GATEWAY).responses
    ((raw_events, *_progress),) = unpack_response(response).results
    events = [WatchEvent(*fields) for fields in raw_events]
    assert events
    assert [(event.key, event.value) for event in events] == [
        (key, key) for key in keys[1::2][: len(events)]
    ]

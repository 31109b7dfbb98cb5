"""The dashboard's cluster model: the log cache, leader history, update feed and log polling."""

import asyncio
import gc
from typing import Any

import pytest

from dkv._protocol.ops import Hash, Tail
from dkv._protocol.results import CommandSummary
from dkv.client._results import Response
from dkv_services.dashboard.feed import MAX_ROWS_PER_UPDATE, Feed
from dkv_services.dashboard.leader_history import LeaderHistory
from dkv_services.dashboard.log_poller import LogPoller
from dkv_services.dashboard.model import MAX_SAMPLES, ClusterModel, NodeModel
from dkv_services.dashboard.payloads import LogRow, PlotSample
from dkv_services.dashboard.recent_log import (
    MAX_BYTES,
    MAX_COMMANDS,
    CommandView,
    EntryFilter,
    EntryTiming,
    EntryView,
    RecentLog,
)

NO_FILTER = EntryFilter()


def put(key: bytes, author: str = "web") -> CommandView:
    return CommandView("put", key, author, value_bytes=5)


def entry(index: int, *keys: bytes, term: int = 1) -> EntryView:
    return EntryView(index, term, 1_000, [put(key) for key in keys or (b"k",)])


def build_recent_log(*entries: EntryView) -> RecentLog:
    cache = RecentLog()
    for log_entry in entries:
        assert cache.add(log_entry)
    return cache


def row_keys(rows: list[LogRow]) -> list[str]:
    return [row.key for row in rows]


# The log cache


def test_rows_since_returns_newest_rows_in_order() -> None:
    cache = build_recent_log(entry(1, b"a", b"b"), entry(2, b"c"), entry(3, b"d"))
    assert cache.rows_since(0, NO_FILTER, 3) == (
        entry(1, b"a", b"b").rows[1:] + cache.rows_since(1, NO_FILTER, 9).rows,
        1,
    )
    assert row_keys(cache.rows_since(1, NO_FILTER, 9).rows) == ["c", "d"]
    assert cache.rows_since(3, NO_FILTER, 9) == ([], 0)


def test_older_or_duplicate_entry_is_ignored() -> None:
    cache = build_recent_log(entry(4), entry(5))
    assert not cache.add(entry(5))
    assert not cache.add(entry(3))
    assert len(cache) == 2


@pytest.mark.ci
def test_cache_is_bounded_in_commands_and_bytes() -> None:
    cache = RecentLog()
    for index in range(1, MAX_COMMANDS // 100 + 20):
        cache.add(entry(index, *[b"k"] * 100))
    assert len(cache) == MAX_COMMANDS // 100
    cache = RecentLog()
    key = b"k" * 4096
    for index in range(1, MAX_BYTES // 4096 // 100 + 20):
        cache.add(entry(index, *[key] * 100))
    assert len(cache) * 100 * 4096 <= MAX_BYTES


@pytest.mark.ci
def test_evicted_entries_are_freed() -> None:
    baseline = _count_live_entries()
    cache = RecentLog()
    commands = [put(b"k")] * 100
    for index in range(1, MAX_COMMANDS // 100 + 400):
        cache.add(EntryView(index, 1, 1_000, commands))
        cache.record_timing(index, 1, "n1", EntryTiming(1_000, 1.0, 2.0, 3.0))
    assert _count_live_entries() - baseline == len(cache)


def _count_live_entries() -> int:
    gc.collect()
    return sum(isinstance(o, EntryView) for o in gc.get_objects())


def test_rows_before_can_start_within_an_entry() -> None:
    cache = build_recent_log(entry(1, b"a", b"b"), entry(2, b"c", b"d", b"e"))
    assert row_keys(cache.rows_before(2, 1, NO_FILTER, 9)) == ["a", "b", "c"]
    assert row_keys(cache.rows_before(2, 1, NO_FILTER, 2)) == ["b", "c"]
    assert cache.rows_before(1, 0, NO_FILTER, 9) == []


def test_filter_matches_key_prefix_and_exact_author() -> None:
    cache = RecentLog()
    cache.add(EntryView(1, 1, 0, [put(b"ab", "web"), put(b"ac", "job"), put(b"ba", "web")]))
    cache.add(EntryView(2, 1, 0, [CommandView("time")]))
    assert row_keys(cache.rows_since(0, EntryFilter(b"a"), 9).rows) == ["ab", "ac"]
    assert row_keys(cache.rows_since(0, EntryFilter(b"", "web"), 9).rows) == ["ab", "ba"]
    assert row_keys(cache.rows_since(0, EntryFilter(b"a", "web"), 9).rows) == ["ab"]
    assert cache.rows_since(0, EntryFilter(b"", "we"), 9) == ([], 0)


def test_filter_omits_commands_that_change_no_key() -> None:
    others = [
        CommandView(op, author="web", revision=7) for op in ("session", "grant", "lease revoke")
    ]
    cache = build_recent_log(EntryView(1, 1, 0, [put(b"k"), *others]))
    rows, _skipped_count = cache.rows_since(0, EntryFilter(only_key_changes=True), 9)
    assert [row.op for row in rows] == ["put", "lease revoke"]


def test_timings_are_buffered_until_entry_arrives() -> None:
    cache = RecentLog()
    cache.record_timing(1, 1, "n2", EntryTiming(1_000, 0.5))
    cache.record_timing(1, 2, "n3", EntryTiming(2_000))
    cache.add(entry(1))
    cached_entry = cache.find(1, 1)
    assert cached_entry is not None
    assert cached_entry.timings == {"n2": EntryTiming(1_000, 0.5)}
    for index in range(10_000):
        cache.record_timing(index + 100, 1, "n2", EntryTiming())
    assert len(cache._pending_timings) == 4_096


# Leader history


def periods(history: LeaderHistory) -> list[tuple[int, str, int, int | None]]:
    return [
        (period["term"], period["leader"], period["since"], period["until"])
        for period in history.periods
    ]


def test_election_appears_as_leaderless_period() -> None:
    history = LeaderHistory()
    history.update([(1, "n1"), (1, "n1")], 10)
    history.update([(1, "n1")], 20)
    history.update([(1, ""), (2, "")], 30)
    history.update([(1, "n1"), (2, "")], 35)
    history.update([(1, "n1"), (2, "n2")], 40)
    assert periods(history) == [(1, "n1", 10, 30), (2, "", 30, 40), (2, "n2", 40, None)]


def test_unreachable_cluster_is_leaderless_only_after_first_response() -> None:
    history = LeaderHistory()
    history.update([], 5)
    assert history.periods == []
    history.update([(3, "n1")], 10)
    history.update([], 20)
    assert periods(history) == [(3, "n1", 10, 20), (3, "", 20, None)]


# The update feed


def build_model(*names: str) -> ClusterModel:
    model = ClusterModel()
    for name in names:
        model.nodes[name] = NodeModel(name, name)
    return model


def receive_status(model: ClusterModel, name: str, **fields: object) -> None:
    """Set fields of a `NodeModel`, as if the node had responded."""
    node = model.nodes[name]
    for field, value in fields.items():
        setattr(node, field, value)
    model.mark_up(node, now_ms=1)


def test_first_update_is_complete_and_later_updates_are_incremental() -> None:
    model = build_model("n1")
    receive_status(
        model, "n1", role="leader", term=1, leader="n1", applied_index=1, persisted_index=2
    )
    model.recent_log.add(entry(1, b"a"))
    model.take_sample(7)
    feed = Feed(model, NO_FILTER, "token")
    first = feed.next_update(9)
    # "whole" marks a complete update, and "marks" has each node's persisted and applied index.
    assert first["whole"]
    assert (first["token"], first["now"]) == ("token", 9)
    assert row_keys(first["rows"]) == ["a"]
    assert first["marks"] == {"n1": (2, 1)}
    assert first["nodes"][0]["role"] == "leader"
    assert [t["leader"] for t in first["terms"]] == ["n1"]
    assert len(first["samples"]) == 1
    assert feed.next_update(10) == {}
    model.recent_log.add(entry(2, b"b"))
    assert feed.next_update(11) == {"rows": entry(2, b"b").rows, "now": 11}


def test_slow_browser_gets_newest_rows_and_skipped_count() -> None:
    model = build_model()
    feed = Feed(model, NO_FILTER, "")
    feed.next_update(1)
    for index in range(1, 31):
        model.recent_log.add(entry(index, *[b"k%d" % index] * 100))
    update = feed.next_update(2)
    assert len(update["rows"]) == MAX_ROWS_PER_UPDATE
    assert update["skipped"] == 3_000 - MAX_ROWS_PER_UPDATE
    assert update["rows"][-1].log_index == 30
    assert feed.next_update(3) == {}


def test_samples_are_bounded_and_empty_for_unreachable_cluster() -> None:
    model = build_model("n1")
    for second in range(MAX_SAMPLES + 50):
        model.take_sample(second)
    update = Feed(model, NO_FILTER, "").next_update(1)
    assert len(update["samples"]) == MAX_SAMPLES
    assert update["samples"][-1] == PlotSample(MAX_SAMPLES + 49, None, None, None, None)


def test_log_source_is_newest_leader_or_any_live_node() -> None:
    model = build_model("n1", "n2", "n3")
    assert model.log_source is None
    receive_status(model, "n3", role="follower", term=2)
    assert model.log_source is model.nodes["n3"]
    receive_status(model, "n1", role="leader", term=1)
    receive_status(model, "n2", role="leader", term=2)
    assert model.log_source is model.nodes["n2"]
    model.mark_down(model.nodes["n2"], "gone", 2)
    assert model.log_source is model.nodes["n1"]


# Log polling


class FakeLog:
    """Stands in for a client of one node: serves `tail` and records the requests."""

    def __init__(self) -> None:
        self.entries: list[dict[str, Any]] = []
        self.applied = 0
        self.cluster = b"first"
        self.requests: list[dict[str, Any]] = []

    def write(self, term: int = 1, op: str = "put") -> None:
        index = len(self.entries) + 1
        kind = "noop" if op == "noop" else "commands"
        times = {"received_at_ms": 5, "persisted_us": 10, "committed_us": 20, "applied_us": 1_500}
        command = CommandSummary(
            op, b"k%d" % index, "web", revision=index * 10, value_bytes=3, session=0, code="ok"
        )
        item = {
            "index": index,
            "term": term,
            "kind": kind,
            "proposer": "n1",
            "size_bytes": 9,
            "timestamp_ms": 5,
            "commands": [command] if kind == "commands" else [],
        }
        self.entries.append(item | times)

    def apply(self, through: int) -> None:
        self.applied = through

    async def execute(self, op: Tail | Hash) -> Response:
        if isinstance(op, Hash):
            return Response((len(self.entries), ""), store_revision=0)
        page = await self.tail(after=op.after, wait_ms=op.wait_ms, brief=op.brief)
        return Response(page, store_revision=0)

    async def tail(self, **fields: Any) -> dict[str, Any]:
        self.requests.append(fields)
        last = len(self.entries)
        after = fields["after"] or self.applied
        items = self.entries[after : min(after + 256, self.applied)]
        term = self.entries[-1]["term"] if self.entries else 1
        raft_state = {
            "role": "leader",
            "term": term,
            "leader": "n1",
            "last_index": last,
            "persisted_index": last,
        }
        raft_state |= {
            "commit_index": self.applied,
            "applied_index": self.applied,
            "cluster_id": self.cluster,
        }
        return {**raft_state, "first_index": 1, "after": after + len(items), "items": items}


@pytest.fixture
def log() -> FakeLog:
    return FakeLog()


def run_polls(log: FakeLog, poller: LogPoller, count: int) -> None:
    for _ in range(count):
        asyncio.run(poller.poll_once(log))


def test_entry_is_counted_but_not_listed_until_applied(log: FakeLog) -> None:
    model = build_model("n1")
    receive_status(model, "n1", role="leader", term=1, leader="n1")
    poller = LogPoller(model, model.nodes["n1"])
    for _ in range(3):
        log.write()
    log.apply(2)
    run_polls(log, poller, 2)
    feed = Feed(model, NO_FILTER, "")
    update = feed.next_update(1)
    assert [row.revision for row in update["rows"]] == [20]
    assert (update["nodes"][0]["uncommitted"], update["nodes"][0]["unapplied"]) == (1, 0)
    log.apply(3)
    run_polls(log, poller, 1)
    assert log.requests[-1]["after"] == 2
    assert feed.next_update(2)["rows"] == [
        LogRow(
            log_index=3,
            term=1,
            position=0,
            op="put",
            key="k3",
            author="web",
            revision=30,
            value_bytes=3,
            proposed_at_ms=5,
            latency_ms=1.5,
            error_code="",
            detail=None,
        )
    ]
    run_polls(log, poller, 1)
    assert log.requests[-1]["after"] == 3


@pytest.mark.parametrize("cluster", [b"second", b"first"], ids=["recreated", "rolled back"])
def test_new_log_replaces_longer_old_log(log: FakeLog, cluster: bytes) -> None:
    model = build_model("n1")
    receive_status(model, "n1", role="leader", term=1, leader="n1")
    poller = LogPoller(model, model.nodes["n1"])
    feed = Feed(model, NO_FILTER, "")
    new_log = FakeLog()
    new_log.cluster = cluster
    for current_log, count in ((log, 9), (new_log, 3)):
        for _ in range(count):
            current_log.write()
        current_log.apply(count)
        run_polls(current_log, poller, 3)
        update = feed.next_update(1)
        assert [row.log_index for row in update["rows"]] == [*range(2, count + 1)]
    # "cleared" tells the browser to discard the rows that it has.
    assert update["cleared"]


def test_lease_renewals_and_periodic_noops_are_not_cached(log: FakeLog) -> None:
    model = build_model("n1")
    receive_status(model, "n1", role="leader", term=1, leader="n1")
    poller = LogPoller(model, model.nodes["n1"])
    for term, ops in ((1, "put txn noop lease_renew noop"), (2, "noop noop lease_renew put")):
        for op in ops.split():
            log.write(term, op)
    run_polls(log, poller, 2)
    log.apply(9)
    run_polls(log, poller, 1)
    rows = Feed(model, NO_FILTER, "").next_update(1)["rows"]
    assert [(row.log_index, row.op) for row in rows] == [(2, "txn"), (6, "new leader"), (9, "put")]
    assert len(model.recent_log) == 3


def test_lagging_poller_skips_to_newest_entries(log: FakeLog) -> None:
    model = build_model("n1")
    receive_status(model, "n1", role="leader", term=1, leader="n1")
    poller = LogPoller(model, model.nodes["n1"])
    for _ in range(20_000):
        log.write()
    log.apply(20_000)
    run_polls(log, poller, 3)
    assert log.requests[0]["after"] == 0
    assert model.recent_log.last_index >= 19_500
    for _ in range(10_000):
        log.write()
    log.apply(30_000)
    run_polls(log, poller, 3)
    assert model.recent_log.last_index >= 29_500


def test_only_log_source_is_polled_for_commands(log: FakeLog) -> None:
    model = build_model("n1", "n2")
    receive_status(model, "n2", role="leader", term=1, leader="n2")
    log.write()
    run_polls(log, LogPoller(model, model.nodes["n2"]), 1)
    run_polls(log, LogPoller(model, model.nodes["n1"]), 1)
    # A brief response omits the commands of each entry.
    assert [fields["brief"] for fields in log.requests] == [False, True]


@pytest.mark.parametrize("polls_as_follower", [0, 1, 3])
def test_busy_log_is_backfilled_without_gaps(polls_as_follower: int) -> None:
    class BusyLog(FakeLog):
        async def tail(self, **fields: Any) -> dict[str, Any]:
            after = fields["after"] or len(self.entries)
            self.write()
            self.apply(len(self.entries))
            return await super().tail(**fields | {"after": after})

    log = BusyLog()
    model = build_model("n1", "n2")
    for _ in range(5):
        log.write()
    receive_status(model, "n1", role="leader", term=2)  # The log of n1 is never polled.
    receive_status(model, "n2", role="follower", term=2)
    poller = LogPoller(model, model.nodes["n2"])
    run_polls(log, poller, polls_as_follower)
    model.mark_down(model.nodes["n1"], "no answer", 0)
    run_polls(log, poller, 3)
    rows, _skipped_count = model.recent_log.rows_since(0, NO_FILTER, 100)
    assert [row.log_index for row in rows] == [*range(2, len(log.entries) + 1)]

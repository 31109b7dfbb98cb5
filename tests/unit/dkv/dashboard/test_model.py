"""The dashboard's model of the cluster: recent log entries, leaders, and the messages to pages."""

import asyncio
import gc
from typing import Any

import pytest

from dkv.dashboard.feed import ROWS_MAX, Feed
from dkv.dashboard.log_poller import LogPoller
from dkv.dashboard.model import SAMPLES_MAX, ClusterModel, NodeView
from dkv.dashboard.recent_log import (
    BYTES_MAX,
    COMMANDS_MAX,
    CommandView,
    EntryFilter,
    EntryView,
    RecentLog,
    Sight,
)
from dkv.dashboard.terms import Terms

ALL = EntryFilter()


def put(key: bytes, author: str = "web", revision: int = 0) -> CommandView:
    return CommandView("put", key, author, revision, 5, "")


def entry(index: int, *keys: bytes, term: int = 1) -> EntryView:
    return EntryView(index, term, 1_000, [put(key) for key in keys or (b"k",)])


def recent_log_of(*entries: EntryView) -> RecentLog:
    recent = RecentLog()
    for each in entries:
        assert recent.add(each)
    return recent


def keys(rows: list[list[Any]]) -> list[str]:
    return [row[4] for row in rows]


# -- recent log entries ---------------------------------------------------------------------------
def test_rows_come_in_order_and_only_the_newest_if_too_many() -> None:
    recent = recent_log_of(entry(1, b"a", b"b"), entry(2, b"c"), entry(3, b"d"))
    assert recent.newest(0, ALL, 3) == (
        entry(1, b"a", b"b").rows[1:] + recent.newest(1, ALL, 9)[0],
        1,
    )
    assert keys(recent.newest(1, ALL, 9)[0]) == ["c", "d"]
    assert recent.newest(3, ALL, 9) == ([], 0)


def test_an_older_or_repeated_entry_is_ignored() -> None:
    recent = recent_log_of(entry(4), entry(5))
    assert not recent.add(entry(5))
    assert not recent.add(entry(3))
    assert len(recent) == 2


def test_the_recent_log_is_bounded_in_commands_and_bytes() -> None:
    recent = RecentLog()
    for index in range(1, COMMANDS_MAX // 100 + 20):
        recent.add(entry(index, *[b"k"] * 100))
    assert len(recent) == COMMANDS_MAX // 100
    recent = RecentLog()
    key = b"k" * 4096
    for index in range(1, BYTES_MAX // 4096 // 100 + 20):
        recent.add(entry(index, *[key] * 100))
    assert len(recent) * 100 * 4096 <= BYTES_MAX


def test_entries_that_have_left_the_recent_log_are_freed() -> None:
    others = _entries_alive()
    recent = RecentLog()
    commands = [put(b"k")] * 100
    for index in range(1, COMMANDS_MAX // 100 + 400):
        recent.add(EntryView(index, 1, 1_000, commands))
        recent.see(index, 1, "n1", Sight(1_000, 1.0, 2.0, 3.0))
    assert _entries_alive() - others == len(recent)


def _entries_alive() -> int:
    gc.collect()
    return sum(isinstance(o, EntryView) for o in gc.get_objects())


def test_older_rows_are_found_before_a_row_in_the_middle_of_an_entry() -> None:
    recent = recent_log_of(entry(1, b"a", b"b"), entry(2, b"c", b"d", b"e"))
    assert keys(recent.before(2, 1, ALL, 9)) == ["a", "b", "c"]
    assert keys(recent.before(2, 1, ALL, 2)) == ["b", "c"]
    assert recent.before(1, 0, ALL, 9) == []


def test_a_filter_matches_key_prefixes_and_whole_authors() -> None:
    recent = RecentLog()
    recent.add(EntryView(1, 1, 0, [put(b"ab", "web"), put(b"ac", "job"), put(b"ba", "web")]))
    recent.add(EntryView(2, 1, 0, [CommandView("time", None, "", 0, None, "")]))
    assert keys(recent.newest(0, EntryFilter(b"a"), 9)[0]) == ["ab", "ac"]
    assert keys(recent.newest(0, EntryFilter(b"", "web"), 9)[0]) == ["ab", "ba"]
    assert keys(recent.newest(0, EntryFilter(b"a", "web"), 9)[0]) == ["ab"]
    assert recent.newest(0, EntryFilter(b"", "we"), 9) == ([], 0)


def test_a_filter_leaves_out_what_changes_no_key() -> None:
    others = [CommandView(op, None, "web", 7, None, "") for op in ("session", "grant", "revoke")]
    recent = recent_log_of(EntryView(1, 1, 0, [put(b"k"), *others]))
    rows, _left_out = recent.newest(0, EntryFilter(only_keys=True), 9)
    assert [row[3] for row in rows] == ["put", "revoke"]


def test_a_members_times_are_kept_until_the_leader_reports_the_entry() -> None:
    recent = RecentLog()
    recent.see(1, 1, "n2", Sight(1_000, 0.5))
    recent.see(1, 2, "n3", Sight(2_000))
    recent.add(entry(1))
    found = recent.find(1, 1)
    assert found is not None
    assert found.sights == {"n2": Sight(1_000, 0.5)}
    for index in range(10_000):
        recent.see(index + 100, 1, "n2", Sight())
    assert len(recent._early) == 4_096


# -- leaders --------------------------------------------------------------------------------------
def stretches(terms: Terms) -> list[tuple[int, str, int, int | None]]:
    return [(s["term"], s["leader"], s["since"], s["until"]) for s in terms.stretches]


def test_an_election_is_a_period_without_a_leader_between_two_with_one() -> None:
    terms = Terms()
    terms.update([(1, "n1"), (1, "n1")], 10)
    terms.update([(1, "n1")], 20)
    terms.update([(1, ""), (2, "")], 30)
    terms.update([(1, "n1"), (2, "")], 35)
    terms.update([(1, "n1"), (2, "n2")], 40)
    assert stretches(terms) == [(1, "n1", 10, 30), (2, "", 30, 40), (2, "n2", 40, None)]


def test_silence_counts_as_no_leader_and_nothing_is_recorded_before_the_first_answer() -> None:
    terms = Terms()
    terms.update([], 5)
    assert terms.stretches == []
    terms.update([(3, "n1")], 10)
    terms.update([], 20)
    assert stretches(terms) == [(3, "n1", 10, 20), (3, "", 20, None)]


# -- messages to a page ---------------------------------------------------------------------------
def model_of(*names: str) -> ClusterModel:
    model = ClusterModel()
    for name in names:
        model.nodes[name] = NodeView(name, name)
    return model


def test_the_first_message_is_complete_and_the_next_has_only_news() -> None:
    model = model_of("n1")
    model.answered(model.nodes["n1"], 5, role="leader", term=1, leader="n1", applied=1, saved=2)
    model.recent_log.add(entry(1, b"a"))
    model.sample(7)
    feed = Feed(model, ALL, "token")
    first = feed.next(9)
    assert first["whole"]
    assert (first["token"], first["now"]) == ("token", 9)
    assert keys(first["rows"]) == ["a"]
    assert first["marks"] == {"n1": (2, 1)}
    assert first["nodes"][0]["role"] == "leader"
    assert [t["leader"] for t in first["terms"]] == ["n1"]
    assert len(first["samples"]) == 1
    assert feed.next(10) == {}
    model.recent_log.add(entry(2, b"b"))
    assert feed.next(11) == {"rows": entry(2, b"b").rows, "now": 11}


def test_a_slow_page_gets_the_newest_rows_and_the_number_of_skipped_ones() -> None:
    model = model_of()
    feed = Feed(model, ALL, "")
    feed.next(1)
    for index in range(1, 31):
        model.recent_log.add(entry(index, *[b"k%d" % index] * 100))
    news = feed.next(2)
    assert len(news["rows"]) == ROWS_MAX
    assert news["skipped"] == 3_000 - ROWS_MAX
    assert news["rows"][-1][0] == 30
    assert feed.next(3) == {}


def test_samples_are_bounded_and_a_silent_cluster_has_no_throughput() -> None:
    model = model_of("n1")
    for second in range(SAMPLES_MAX + 50):
        model.sample(second)
    news = Feed(model, ALL, "").next(1)
    assert len(news["samples"]) == SAMPLES_MAX
    assert news["samples"][-1] == [SAMPLES_MAX + 49, None, None, None, None]


def test_the_log_is_read_from_the_newest_leader_or_any_node_that_answers() -> None:
    model = model_of("n1", "n2", "n3")
    assert model.log_source is None
    model.answered(model.nodes["n3"], 1, role="follower", term=2)
    assert model.log_source is model.nodes["n3"]
    model.answered(model.nodes["n1"], 1, role="leader", term=1)
    model.answered(model.nodes["n2"], 1, role="leader", term=2)
    assert model.log_source is model.nodes["n2"]
    model.silent(model.nodes["n2"], "gone", 2)
    assert model.log_source is model.nodes["n1"]


# -- asking a node for its log --------------------------------------------------------------------
class NodeLog:
    """A node's answers to `tail`. `asked` has the fields of each question."""

    def __init__(self) -> None:
        self.entries: list[dict[str, Any]] = []
        self.applied = 0
        self.cluster = b"first"
        self.asked: list[dict[str, Any]] = []

    def write(self, term: int = 1) -> None:
        index = len(self.entries) + 1
        times = {"received": 5, "saved_us": 10, "committed_us": 20, "applied_us": None}
        item = {"index": index, "term": term, "kind": "commands", "proposed": 5, **times}
        item["commands"] = [["put", b"k%d" % index, "web", None, 3, 0, None]]
        self.entries.append(item)

    def apply(self, through: int) -> None:
        self.applied = through
        for item in self.entries[:through]:
            item["applied_us"] = 1_500
            item["commands"][0][3] = item["index"] * 10
            item["commands"][0][6] = "ok"

    async def tail(self, **fields: Any) -> dict[str, Any]:
        self.asked.append(fields)
        last = len(self.entries)
        after = fields["after"] or self.applied
        items = self.entries[after : min(after + 256, self.applied)]
        term = self.entries[-1]["term"] if self.entries else 1
        facts = {"role": "leader", "term": term, "leader": "n1", "last": last, "saved": last}
        facts |= {"commit": self.applied, "applied": self.applied, "cluster": self.cluster}
        return {**facts, "after": after + len(items), "items": items}


@pytest.fixture
def log() -> NodeLog:
    return NodeLog()


def follow(log: NodeLog, model: ClusterModel, tail: LogPoller, questions: int) -> None:
    for _ in range(questions):
        asyncio.run(tail.ask(log))  # type: ignore[arg-type]


def test_an_entry_is_only_counted_until_it_is_applied(log: NodeLog) -> None:
    model = model_of("n1")
    model.answered(model.nodes["n1"], 1, role="leader", term=1, leader="n1")
    tail = LogPoller(model, model.nodes["n1"])
    for _ in range(3):
        log.write()
    log.apply(2)
    follow(log, model, tail, 2)
    feed = Feed(model, ALL, "")
    news = feed.next(1)
    assert [row[6] for row in news["rows"]] == [20]
    assert (news["nodes"][0]["uncommitted"], news["nodes"][0]["unapplied"]) == (1, 0)
    log.apply(3)
    follow(log, model, tail, 1)
    assert log.asked[-1]["after"] == 2
    assert feed.next(2)["rows"] == [[3, 1, 0, "put", "k3", "web", 30, 3, 5, 1.5, "", None]]
    follow(log, model, tail, 1)
    assert log.asked[-1]["after"] == 3


def test_the_log_of_a_new_cluster_replaces_the_longer_one_before_it(log: NodeLog) -> None:
    model = model_of("n1")
    model.answered(model.nodes["n1"], 1, role="leader", term=1, leader="n1")
    tail = LogPoller(model, model.nodes["n1"])
    feed = Feed(model, ALL, "")
    new = NodeLog()
    new.cluster = b"second"
    for each, count in ((log, 9), (new, 3)):
        for _ in range(count):
            each.write()
        each.apply(count)
        follow(each, model, tail, 3)
        news = feed.next(1)
        assert [row[0] for row in news["rows"]] == [*range(2, count + 1)]
    assert news["cleared"]


def test_what_leases_write_every_second_takes_no_rows_and_no_memory(log: NodeLog) -> None:
    model = model_of("n1")
    model.answered(model.nodes["n1"], 1, role="leader", term=1, leader="n1")
    tail = LogPoller(model, model.nodes["n1"])
    for term, ops in ((1, "put txn noop renew noop"), (2, "noop noop renew put")):
        for op in ops.split():
            log.write(term)
            log.entries[-1]["kind"] = "noop" if op == "noop" else "commands"
            log.entries[-1]["commands"][0][0] = op
    follow(log, model, tail, 2)
    log.apply(9)
    follow(log, model, tail, 1)
    rows = Feed(model, ALL, "").next(1)["rows"]
    assert [(row[0], row[3]) for row in rows] == [(2, "txn"), (6, "new leader"), (9, "put")]
    assert len(model.recent_log) == 3


def test_a_poller_that_lags_far_shows_the_newest_entries_and_skips_the_rest(log: NodeLog) -> None:
    model = model_of("n1")
    model.answered(model.nodes["n1"], 1, role="leader", term=1, leader="n1")
    tail = LogPoller(model, model.nodes["n1"])
    for _ in range(20_000):
        log.write()
    log.apply(20_000)
    follow(log, model, tail, 3)
    assert log.asked[0]["after"] == 0
    assert model.recent_log.last >= 19_500
    for _ in range(10_000):
        log.write()
    log.apply(30_000)
    follow(log, model, tail, 3)
    assert model.recent_log.last >= 29_500


def test_only_one_node_is_asked_for_commands(log: NodeLog) -> None:
    model = model_of("n1", "n2")
    model.answered(model.nodes["n2"], 1, role="leader", term=1, leader="n2")
    log.write()
    follow(log, model, LogPoller(model, model.nodes["n2"]), 1)
    follow(log, model, LogPoller(model, model.nodes["n1"]), 1)
    assert [fields["brief"] for fields in log.asked] == [False, True]


@pytest.mark.parametrize("questions_as_follower", [0, 1, 3])
def test_a_busy_log_is_shown_from_before_the_start(questions_as_follower: int) -> None:
    class BusyLog(NodeLog):
        async def tail(self, **fields: Any) -> dict[str, Any]:
            after = fields["after"] or len(self.entries)
            self.write()
            self.apply(len(self.entries))
            return await super().tail(**fields | {"after": after})

    log = BusyLog()
    model = model_of("n1", "n2")
    for _ in range(5):
        log.write()
    model.answered(model.nodes["n1"], 0, role="leader", term=2)  # its own poller has no answer yet
    model.answered(model.nodes["n2"], 0, role="follower", term=2)
    tail = LogPoller(model, model.nodes["n2"])
    follow(log, model, tail, questions_as_follower)
    model.silent(model.nodes["n1"], "no answer", 0)
    follow(log, model, tail, 3)
    rows, _left_out = model.recent_log.newest(0, ALL, 100)
    assert [row[0] for row in rows] == [*range(2, len(log.entries) + 1)]

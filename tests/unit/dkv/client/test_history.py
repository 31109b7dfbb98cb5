"""Differences, the history of a prefix and times agree with reading every revision."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice
from random import Random

import pytest
from msgspec.structs import replace

from dkv import Client, Compacted, ConditionFailed, Do, Invalid, Item, Rejected
from dkv._protocol.ranges import KeyRange
from dkv.client._history import backwards, replay
from dkv.testing import MemoryCluster
from dkv_actors.core.kv.reads import history as history_read
from dkv_actors.core.kv.revision_gaps import Gap, RevisionGaps
from tests.support.seeds import seeds

EPOCH = datetime.fromtimestamp(0, UTC)


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    return cluster.client(timeout=30)


def state(kv: Client, revision: int) -> dict[bytes, Item]:
    return {item.key: item for item in kv.list("c/", revision=revision, full=True)}


def time_of(kv: Client, key: str, **offset: float) -> datetime:
    return EPOCH + timedelta(milliseconds=kv.get(key).timestamp_ms) + timedelta(**offset)


@pytest.mark.parametrize("seed", seeds(2))
def test_all_readers_agree_with_the_states(
    cluster: MemoryCluster, kv: Client, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backwards, "_FIRST_EVENTS", 2)
    monkeypatch.setattr(backwards, "_WINDOW_GROWTH", 2)
    monkeypatch.setattr(replay, "MAX_WATCH_EVENTS", 3)
    monkeypatch.setitem(replay.Replay.__init__.__kwdefaults__, "first_page", 2)
    rng = Random(seed)
    times = {}
    for _ in range(30):
        keys = rng.sample(["b", "c/1", "c/2", "c/3", "c0"], rng.randint(0, 3))
        writes = [rng.choice([Do.delete(key), Do.put(key, "x"), Do.put(key, "y")]) for key in keys]
        last = kv.txn(then=[*writes, Do.add("clock")]).store_revision
        times[last] = time_of(kv, "clock")
        cluster.advance(60)
    oldest = kv.compact(rng.randint(3, 10))
    states = {revision: state(kv, revision) for revision in range(oldest, last + 1)}

    for _ in range(10):
        first, second = rng.choices(list(states), k=2)
        pairs = [
            (states[first].get(key), states[second].get(key)) for key in (b"c/1", b"c/2", b"c/3")
        ]
        expected = [(old, new) for old, new in pairs if (old and old.value) != (new and new.value)]
        assert list(kv.diff("c/", first, second)) == expected
        found = kv.revision_at("c/", times[first] + timedelta(seconds=rng.choice([0, 30])))
        assert found >= first
        assert states[found] == states[first]

    events = list(kv.history_prefix("c/"))
    assert events == sorted(events, key=lambda event: -event.mod_revision)
    for key in (b"c/1", b"c/2", b"c/3"):
        assert [event for event in events if event.key == key] == list(kv.history(key))
    without_values = [replace(event, value=None) for event in events]
    assert list(kv.history_prefix("c/", keys_only=True)) == without_values
    since, until = sorted(rng.choices(range(last + 2), k=2))
    assert list(kv.history_prefix("c/", since_revision=since, until_revision=until)) == [
        event for event in events if since < event.mod_revision <= until
    ]


def test_difference_names_who_deleted_the_key(cluster: MemoryCluster, kv: Client) -> None:
    first = kv.put("c/a", "1").mod_revision
    cluster.client(name="bob").delete("c/a")
    (difference,) = kv.diff("c/", first)
    assert (difference.key, difference.author, difference.new) == (b"c/a", "bob", None)
    assert difference.old == kv.get("c/a", revision=first)
    with pytest.raises(Rejected, match="does not exist yet"):
        list(kv.diff("c/", first, first + 2))


def test_readers_cross_the_gap_of_a_restore_but_refuse_a_lost_revision(
    cluster: MemoryCluster, kv: Client
) -> None:
    restored = kv.put("c/a", "1").mod_revision
    cluster._node.state.set_final_gaps(RevisionGaps((Gap(restored + 1, 10**9),)))
    cluster.advance(60)
    last = kv.put("c/a", "2").mod_revision
    assert [event.mod_revision for event in kv.history_prefix("c/")] == [last, restored]
    assert kv.revision_at("c/", time_of(kv, "c/a", seconds=-1)) == last - 1
    assert [(old.text, new.text) for old, new in kv.diff("c/", restored)] == [("1", "2")]
    with pytest.raises(Compacted, match="revision 3 was lost"):
        list(kv.diff("c/", restored + 1))
    with pytest.raises(ConditionFailed, match="revision 3 was lost"):
        kv.apply("c/", {"c/a": "3"}, if_revision=restored + 1)


def test_negative_revision_is_not_called_compacted(kv: Client) -> None:
    with pytest.raises(Invalid, match="`second` must be at least 1"):
        list(kv.diff("c/", 1, -1))


def test_history_outlasts_a_compaction_that_overtakes_it(
    cluster: MemoryCluster, kv: Client
) -> None:
    for key in ("c/quiet", "c/a", "c/a", "c/a"):
        kv.put(key, "")
    events = kv.history_prefix("c/")
    assert [event.mod_revision for event in islice(events, 1)] == [5]
    cluster.compact()
    assert [event.key for event in events] == [b"c/quiet"]


def test_search_for_a_time_outlasts_a_compaction_of_older_changes(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    poll = replay.Replay._poll

    def compact_and_poll(self: replay.Replay):
        kv.compact(4)
        return poll(self)

    for _ in range(4):
        last = kv.put("c/a", "").mod_revision
    monkeypatch.setattr(replay.Replay, "_poll", compact_and_poll)
    assert kv.revision_at("c/", time_of(kv, "c/a")) == last


def test_time_before_the_history_is_an_error_also_for_a_limited_client(
    cluster: MemoryCluster, kv: Client
) -> None:
    app = cluster.client(name="app", read="c/")
    kv.put("c/a", "1")
    assert not app.history_start("c/")
    assert state(kv, app.revision_at("c/", time_of(kv, "c/a", days=-1))) == {}
    cluster.advance(60)
    last = kv.put("busy", "").mod_revision
    cluster.compact()
    start = app.history_start("c/")
    assert (start.store_revision, start.timestamp_ms) == (last, kv.get("busy").timestamp_ms)
    assert app.revision_at("c/", time_of(kv, "busy")) == last
    with pytest.raises(Compacted, match="history begins at revision 3"):
        app.revision_at("c/", time_of(kv, "busy", milliseconds=-1))


def test_start_without_a_time_needs_a_change_that_proves_it(
    cluster: MemoryCluster, kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The revisions from a snapshot of etcd have no times. Level 7 has no floors to ask."""
    result = history_read.HistoryResult
    monkeypatch.setattr(history_read, "HistoryResult", lambda *f: result(*f[:3], 0, 7))
    kv.put("c/a", "1")
    assert kv.revision_at("c/", time_of(kv, "c/a", hours=1)) == 2
    kv.put("busy", "")
    cluster.compact()
    cluster.advance(60)
    kv.put("c/b", "1")
    start = kv.history_start("c/")
    assert (start.store_revision, start.timestamp_ms) == (3, 0)
    assert kv.revision_at("c/", time_of(kv, "c/b")) == 4
    with pytest.raises(Compacted, match="cannot tell which revision"):
        kv.revision_at("c/", time_of(kv, "c/b", seconds=-1))


def test_node_that_does_not_report_the_start_is_refused(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_read, "HistoryResult", lambda items, token, *_: (items, token))
    with pytest.raises(Invalid, match="too old"):
        kv.history_start("c/")


def test_time_needs_a_zone(kv: Client) -> None:
    with pytest.raises(Invalid, match="time zone"):
        kv.revision_at("c/", datetime(2026, 1, 1))
    with pytest.raises(TypeError, match="datetime"):
        kv.revision_at("c/", 1_700_000_000)


def test_replay_waits_for_a_node_that_lags() -> None:
    def response(events: list[tuple], complete_revision: int) -> list[tuple]:
        return [(events, b"cursor", complete_revision, True, 0, b"", False)]

    procedure = replay.Replay(KeyRange.under(b"c/"), 5, 7).read()
    next(procedure)
    (poll,) = procedure.send(response([], 5))
    assert poll.wait_us > 0
    with pytest.raises(StopIteration) as stop:
        procedure.send(response([(b"c/a", b"v", 7, 7, 1)], 7))
    assert [event.key for event in stop.value.value] == [b"c/a"]

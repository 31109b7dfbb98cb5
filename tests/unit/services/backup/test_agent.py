"""The backup agent's schedule, its reaction to failures, and what it reports."""

import math
from collections.abc import Iterator
from functools import partial
from threading import Event
from typing import Any

import pytest

from dkv._errors import Code, Denied, Unavailable
from dkv._limits import (
    DEFAULT_VALUE_BYTES,
    MAX_KEY_BYTES,
    MAX_SUB_REVISIONS,
    MAX_TXN_LIST_LENGTH,
    MIB,
)
from dkv._protocol import ops
from dkv.client import Do
from dkv.client._results import Response
from dkv.testing import MemoryCluster
from dkv_services.backup.agent.agent import MAINTENANCE_INTERVAL_S
from dkv_services.backup.agent.schedule import Schedule
from dkv_services.backup.agent.status import AgentStatus, Clock
from dkv_services.backup.catalog import Kind, find_timelines
from dkv_services.backup.coverage import Span, SpanStatus, find_spans
from dkv_services.backup.download import fetch_changes, fetch_head
from dkv_services.backup.encryption import AgeIdentity
from dkv_services.backup.object_store import StorageDeniedError, StorageUnreachableError
from dkv_services.backup.repository import IdentityError
from tests.support.backup.agent_harness import AgentHarness, SteppedAgent, agent_harness
from tests.support.protocol.access import toggle_op

DAY_S = 86_400


@pytest.fixture
def harness() -> Iterator[AgentHarness]:
    with agent_harness() as harness:
        harness.kv.put("a", "1")
        yield harness


def back_up_for_days(harness: AgentHarness, agent: SteppedAgent, days: int) -> None:
    for day in range(days):
        harness.elapsed_s += DAY_S
        harness.kv.put("a", f"day {day}")
        agent.settle()


def assert_rules_are_current(harness: AgentHarness) -> None:
    newest = harness.timeline.newest_access()
    assert newest
    assert newest.access_tag == fetch_head(harness.kv).access_tag


def test_backup_starts_before_the_first_write() -> None:
    with agent_harness() as harness:
        agent = harness.start_agent()
        assert (harness.timeline.revision, harness.restore()) == (1, {})
        harness.kv.put("a", "1")
        agent.settle()
        assert (harness.timeline.revision, harness.restore()) == (2, {b"a": b"1"})
        assert [span.status for span in find_spans(harness.timeline)] == [SpanStatus.RESTORABLE]


def test_idle_cluster_causes_no_uploads_and_few_listings(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    operations: list[str] = []
    harness.store.on_operation = lambda operation, _name: operations.append(operation)
    for _ in range(10):
        agent.settle()
    assert not operations
    agent.settle(30 * DAY_S)
    restarted = harness.start_agent()
    assert operations == ["list", "list"]
    assert restarted.status.lag_s == 0
    assert restarted.status.last_snapshot_ms == harness.timeline.bases[0].created_ms


def test_burst_of_writes_is_shipped_before_the_interval_ends(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    harness.kv.put("a", bytes(MIB))
    assert agent.step() < 1
    assert harness.timeline.revision == 2
    for _ in range(4):
        harness.kv.put("a", bytes(MIB))
    agent.step()
    assert harness.timeline.revision == 7


def test_changes_are_shipped_while_a_base_is_uploaded(harness: AgentHarness) -> None:
    agent = SteppedAgent(harness)
    agent.step()
    harness.kv.put("a", "2")
    harness.elapsed_s += 5
    agent.step()
    assert harness.timeline.revision == 3
    assert (agent.status.revision, agent.status.lag_s) == (0, 5)
    agent.settle(0)
    assert (agent.status.revision, agent.status.lag_s) == (3, 0)
    assert harness.restore() == {b"a": b"2"}


def test_large_backlog_is_split_and_followed_by_a_base(
    harness: AgentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv_services.backup.agent.agent.MIN_BYTES_BETWEEN_BASES", 2_000)
    small_fetch = partial(fetch_changes, max_bytes=1_000)
    monkeypatch.setattr("dkv_services.backup.agent.shipper.fetch_changes", small_fetch)
    agent = harness.start_agent()
    for key in "bcd":
        harness.kv.put(key, bytes(1_000))
    agent.settle()
    harness.kv.put("a", "2")
    agent.settle()
    assert [segment.revision for segment in harness.timeline.segments] == [3, 4, 5, 6]
    assert [base.revision for base in harness.timeline.bases] == [2, 5]


def test_reverted_rules_replace_an_upload_that_seemed_to_fail(harness: AgentHarness) -> None:
    def lose_response(operation: str, _name: str) -> None:
        if operation == "written":
            raise StorageUnreachableError("timed out")

    harness.kv.execute(toggle_op(True))
    agent = harness.start_agent()
    harness.store.on_operation = lose_response
    for is_present in (False, True):
        harness.kv.execute(toggle_op(is_present))
        agent.settle()
        assert_rules_are_current(harness)


def test_compaction_causes_a_gap_and_a_base(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    second_agent = harness.start_agent()
    for value in "234":
        harness.kv.put("a", value)
    harness.cluster.compact()
    agent.settle()
    second_agent.settle()
    assert find_spans(harness.timeline)[1:-1] == [Span(SpanStatus.GAP, 3, 5)]
    assert (agent.status.gaps, second_agent.status.gaps) == (1, 0)
    assert harness.restore() == {b"a": b"4"}


@pytest.mark.parametrize("kind", [Kind.SNAPSHOT, Kind.CHANGES, Kind.ACCESS])
def test_deleted_object_is_replaced(harness: AgentHarness, kind: Kind) -> None:
    agent = harness.start_agent()
    for value in "23":
        harness.kv.put("a", value)
        agent.settle()
    harness.store.delete(
        [next(item.name for item in harness.timeline.objects if item.kind is kind)]
    )
    agent.settle(MAINTENANCE_INTERVAL_S)
    assert harness.restore() == {b"a": b"3"}
    assert agent.status.errors == 1


def test_outage_is_retried_with_backoff_and_logged_once(
    harness: AgentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    agent = harness.start_agent()
    harness.kv.put("a", "2")
    harness.store.is_down = True
    harness.elapsed_s += 5
    delays_s = [5.0]
    for _ in range(5):
        delays_s.append(agent.step())
        harness.elapsed_s += delays_s[-1]
    assert delays_s == [5, 1, 2, 4, 8, 8]
    assert agent.status.lag_s == sum(delays_s)
    assert caplog.text.count("cannot back up changes") == 1
    assert harness.start_agent().status.lag_s == math.inf
    harness.store.is_down = False
    agent.settle()
    assert (agent.status.revision, agent.status.lag_s, agent.status.errors) == (3, 0, 5)


def test_lag_of_an_idle_cluster_grows_without_storage(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    harness.store.is_down = True
    agent.settle(MAINTENANCE_INTERVAL_S)
    agent.settle(400)
    assert agent.status.lag_s == 400


def test_crashes_during_the_first_base_do_not_reset_the_lag(harness: AgentHarness) -> None:
    for elapsed_s in (0, 100, 200):
        harness.elapsed_s = elapsed_s
        agent = SteppedAgent(harness)
        agent.step()
        assert agent.status.lag_s == elapsed_s


def test_denied_storage_is_fatal_only_at_the_start(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    harness.kv.put("a", "2")
    harness.store.is_read_only = True
    agent.settle()
    with pytest.raises(StorageDeniedError):
        harness.start_agent()


def test_missing_permission_is_fatal_only_at_the_start(
    harness: AgentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.agent_kv = harness.cluster.client(name="assigned", write=["other/"])
    with pytest.raises(Denied):
        harness.start_agent()
    harness.kv.access.assign("assigned", "backup")
    agent = harness.start_agent()
    harness.kv.access.unassign("assigned", "backup")
    harness.kv.put("a", "2")
    for _ in range(3):
        agent.settle()
    (warning,) = caplog.messages
    assert "backup or admin role" in warning
    harness.kv.access.assign("assigned", "backup")
    agent.settle()
    assert harness.restore() == {b"a": b"2"}


def test_new_cause_is_logged_although_its_error_has_the_same_type(
    caplog: pytest.LogCaptureFixture,
) -> None:
    schedule = Schedule("work", 1, AgentStatus(Clock()))
    for code in (Code.NO_LEADER, Code.BUSY, Code.NO_LEADER):
        schedule.record_failure(Unavailable(code, code.name))
    assert len(caplog.messages) == 2


@pytest.mark.ci
def test_largest_keys_values_and_revisions_are_backed_up(harness: AgentHarness) -> None:
    def write(prefix: bytes) -> None:
        harness.kv.put(prefix.ljust(MAX_KEY_BYTES, b"k"), bytes(DEFAULT_VALUE_BYTES))
        puts = [Do.put(b"%b/%d" % (prefix, key), "") for key in range(MAX_SUB_REVISIONS)]
        for start in range(0, len(puts), MAX_TXN_LIST_LENGTH):
            harness.kv.txn(then=puts[start : start + MAX_TXN_LIST_LENGTH])
        harness.kv.txn(then=[Do.copy(prefix + b"/", b"copy of " + prefix + b"/")])

    write(b"base")
    agent = harness.start_agent()
    write(b"segment")
    agent.settle()
    assert harness.restore() == {item.key: item.value for item in harness.kv.list("")}


def test_lower_retention_frees_full_storage(
    harness: AgentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    agent = harness.start_agent()
    back_up_for_days(harness, agent, 4)
    harness.store.capacity = sum(map(len, harness.store.objects.values()))
    harness.kv.put("a", "last")
    agent.settle()
    assert "lower --retention" in caplog.text
    assert harness.start_agent(retention_s=DAY_S).status.errors == 0
    assert harness.restore() == {b"a": b"last"}


def test_agent_without_a_retention_deletes_nothing(harness: AgentHarness) -> None:
    back_up_for_days(harness, harness.start_agent(retention_s=90 * DAY_S), 10)
    names = set(harness.store.objects)
    back_up_for_days(harness, harness.start_agent(retention_s=None), 2)
    assert names < set(harness.store.objects)


def test_failing_retention_does_not_stop_the_backup(harness: AgentHarness) -> None:
    def deny_deletion(operation: str, _name: str) -> None:
        if operation == "delete":
            raise StorageDeniedError("access denied")

    back_up_for_days(harness, harness.start_agent(), 3)
    harness.store.on_operation = deny_deletion
    status = harness.start_agent(retention_s=1).status
    assert (status.errors, status.lag_s) == (1, 0)


@pytest.mark.parametrize("skew_days", [-365, 365])
def test_wrong_clock_expires_nothing(harness: AgentHarness, skew_days: int) -> None:
    agent = harness.start_agent()
    for days in (0, skew_days, 0):
        harness.agent_skew_ms = days * DAY_S * 1_000
        back_up_for_days(harness, agent, 2)
    assert len(harness.timeline.bases) == 7


def test_base_from_a_slow_clock_expires_no_recent_one(harness: AgentHarness) -> None:
    for day in (0, 1, -365, 2, 3):
        harness.elapsed_s = day * DAY_S
        harness.kv.put("a", str(day))
        harness.start_agent()
    assert len(harness.timeline.bases) == 5


def test_missing_identity_names_the_newest_readable_point(harness: AgentHarness) -> None:
    pytest.importorskip("pyrage")
    identities = [AgeIdentity.generate() for _ in range(3)]
    for identity in identities:
        harness.kv.put("a", identity.recipient)
        harness.start_agent(recipients=[identity.recipient])
    with pytest.raises(IdentityError, match="--to-revision 3 "):
        harness.restore(identities[0])
    assert harness.restore(identities[0], revision=3)
    harness.kv.execute(toggle_op(True))
    harness.start_agent(recipients=[identities[-1].recipient])
    with pytest.raises(IdentityError, match="revision 3 with older rules"):
        harness.restore(identities[0])


def test_newest_identity_alone_can_restore(harness: AgentHarness) -> None:
    pytest.importorskip("pyrage")
    harness.start_agent()
    first = AgeIdentity.generate()
    for identity in (first, AgeIdentity.generate(), first):
        harness.start_agent(recipients=[identity.recipient])
        assert harness.timeline.bases[-1].is_encrypted
        assert harness.restore(identity) == {b"a": b"1"}


def test_new_cluster_id_starts_a_timeline(
    harness: AgentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = harness.start_agent()
    with MemoryCluster() as other:
        kv = other.client()
        kv.put("b", "1")
        monkeypatch.setattr(harness.agent_kv, "_driver", kv._driver)
        agent.settle()
    assert len(find_timelines(harness.store.list())) == 2
    assert harness.restore() == {b"b": b"1"}


def test_rolled_back_history_is_not_appended_to(
    harness: AgentHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.start_agent()
    lost_write = harness.timeline.bases[0]._replace(kind=Kind.CHANGES, after=2, revision=3)
    harness.store.objects[lost_write.name] = b""
    objects = harness.store.objects.copy()
    for value in "234":
        harness.kv.put("a", value)
    agent = harness.start_agent()
    harness.cluster.compact()
    agent.settle(DAY_S)
    assert harness.store.objects == objects
    assert agent.status.lag_s > DAY_S
    assert "no longer has the write" in caplog.text


def test_base_with_a_wrong_checksum_is_not_stored(
    harness: AgentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_versions(op: ops.Snapshot, **options: Any) -> Response:
        response = harness.kv.execute(op, **options)
        _versions, *rest = response.result
        revision = response.store_revision
        return Response(([], *rest), revision)

    monkeypatch.setattr(harness.agent_kv, "execute", without_versions)
    assert harness.start_agent().status.errors == 1
    assert not harness.timeline.bases


def test_stopping_ships_the_last_changes(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    harness.kv.put("a", "2")
    stop = Event()
    stop.set()
    agent.run(stop)
    assert harness.restore() == {b"a": b"2"}


def test_retention_keeps_a_second_base_in_case_the_newest_is_corrupt(harness: AgentHarness) -> None:
    agent = harness.start_agent()
    back_up_for_days(harness, agent, 3)
    harness.store.objects[harness.timeline.bases[-1].name] = b"dkv"
    harness.elapsed_s += 30 * DAY_S
    harness.kv.put("a", "last")
    agent.step()
    agent.jobs.run_jobs()  # Retention runs before the next base is taken.
    assert len(harness.timeline.bases) == 2
    assert harness.restore(warn=lambda _message: None) == {b"a": b"last"}


def test_agents_with_different_recipients_each_keep_a_backup(harness: AgentHarness) -> None:
    pytest.importorskip("pyrage")
    rare = AgeIdentity.generate()
    daily = AgeIdentity.generate()
    rare_agent = harness.start_agent(recipients=[rare.recipient], snapshot_interval_s=30 * DAY_S)
    daily_agent = harness.start_agent(recipients=[daily.recipient], retention_s=2 * DAY_S)
    for _ in range(5):
        back_up_for_days(harness, rare_agent, 1)
        daily_agent.settle()
        assert harness.restore(rare) == harness.restore(daily) == {b"a": b"day 0"}
    back_up_for_days(harness, daily_agent, 4)
    assert len({item.recipients_tag for item in harness.timeline.objects}) == 1
    with pytest.raises(IdentityError):
        harness.restore(rare)


def test_rules_are_saved_after_a_rollback_that_lost_no_revision(harness: AgentHarness) -> None:
    harness.start_agent()
    before_rollback = harness.timeline.access_objects[0]._replace(log_index=1_000)
    harness.store.objects[before_rollback.name] = b""
    agent = harness.start_agent()
    for is_present in (True, False, True):
        harness.kv.execute(toggle_op(is_present))
        agent.settle()
        assert_rules_are_current(harness)


def test_base_is_never_read_from_a_stale_node(
    harness: AgentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.agent_kv.consistency = "serializable"
    stale_part = harness.kv.execute(ops.Snapshot())

    def read_part(op: ops.Snapshot, **options: Any) -> Response:
        is_stale = op == ops.Snapshot(serializable=True)
        return stale_part if is_stale else harness.kv.execute(op, **options)

    monkeypatch.setattr(harness.agent_kv, "execute", read_part)
    harness.kv.put("a", "2")
    assert harness.start_agent().status.revision == 3
    assert harness.restore() == {b"a": b"2"}

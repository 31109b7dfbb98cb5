"""Trimming the log: entries that every member has are deleted, unless the node keeps its log."""

import pytest

from dkv.limits import MIB, RETENTION, LogRetention
from dkv.messages.address import Local
from dkv.messages.messages import AdvanceBase, AppendAccepted, DiskSpaceChanged, Durable, Heartbeat
from tests.support.raft_harness import (
    N1,
    N2,
    RaftHarness,
    build_log,
    persist_requests,
    sent_after_sync,
    sent_to,
)

LONG = RETENTION.tail + RETENTION.step + 1


def cuts(*, keep_log: bool) -> list[AdvanceBase]:
    """The trims of a long log that is complete on every disk and in state.db."""
    retention = None if keep_log else RETENTION
    desk = RaftHarness(*[1] * LONG, term=1, commit=LONG, retention=retention)
    out = desk.receive(N2, Heartbeat(1, 1, LONG, 0, LONG))
    out += desk.receive(N1, Durable(LONG))
    return [msg for msg in sent_to(Local.LOG, out) if isinstance(msg, AdvanceBase)]


def test_entries_that_every_member_has_are_trimmed_except_the_newest() -> None:
    assert cuts(keep_log=False) == [AdvanceBase(LONG - RETENTION.tail)]


def lagging(retention: LogRetention) -> list[AdvanceBase]:
    """The trims of the same log if one member has almost nothing of it."""
    desk = RaftHarness(*[1] * LONG, term=1, commit=LONG, retention=retention)
    for entry in build_log(*[1] * LONG):
        desk.raft.log_size.add(entry.index, 1_000_000)
    out = desk.receive(N2, Heartbeat(1, 1, LONG, 0, 3))
    out += desk.receive(N1, Durable(LONG))
    return [msg for msg in sent_to(Local.LOG, out) if isinstance(msg, AdvanceBase)]


def test_entries_that_a_member_lacks_are_kept_within_limits() -> None:
    assert lagging(RETENTION._replace(entries=LONG, bytes=10**12))[-1] == AdvanceBase(3)
    assert lagging(LogRetention(10, 100, 1, 10**12))[-1] == AdvanceBase(LONG + 1 - 100)
    kept = LogRetention(10, LONG, 1, 50_000_000)
    cut = lagging(kept)[-1]
    assert LONG - 52 <= cut.through <= LONG - 44


def heavy(count: int, retention: LogRetention = RETENTION) -> RaftHarness:
    """A follower with so many committed entries, which count as one MiB each."""
    desk = RaftHarness(*[1] * (count - 1), term=1, commit=count, retention=retention)
    for index in range(1, count + 1):
        desk.raft.log_size.add(index, MIB)
    return desk


@pytest.mark.parametrize(("space", "kept"), [(0, 16), (1, 1)])
def test_few_large_entries_that_every_member_has_are_trimmed(space: int, kept: int) -> None:
    desk = heavy(100)
    desk.receive(N2, Heartbeat(1, 1, 100, 0, 100))
    out = desk.receive(N1, DiskSpaceChanged(space), Durable(100))
    assert [x for x in sent_to(Local.LOG, out) if isinstance(x, AdvanceBase)] == [
        AdvanceBase(100 - kept)
    ]


def test_a_follower_takes_no_entries_while_unapplied_ones_fill_its_log() -> None:
    desk = heavy(150, RETENTION._replace(bytes=8 * MIB))
    desk.raft.state_machine.dispatched_index = 17  # its window is full
    append = desk.append(1, prev=150, term=1)
    assert not any(write.entries for write in persist_requests(desk.receive(N2, append)))
    desk.receive(N1, Durable(30))
    assert any(write.entries for write in persist_requests(desk.receive(N2, append)))


def test_entries_that_are_not_in_state_db_are_never_trimmed() -> None:
    desk = RaftHarness(*[1] * LONG, term=1, commit=LONG, retention=LogRetention(10, 20, 1))
    desk.receive(N2, Heartbeat(1, 1, LONG, 0, 3))
    out = desk.receive(N1, Durable(50))
    assert [x for x in sent_to(Local.LOG, out) if isinstance(x, AdvanceBase)] == [AdvanceBase(40)]


def test_a_node_that_keeps_its_log_trims_nothing() -> None:
    assert cuts(keep_log=True) == []


@pytest.mark.parametrize("count", [0, 2])
def test_entries_that_left_the_memory_are_acknowledged_with_a_true_checksum(count: int) -> None:
    desk = RaftHarness(*[1] * 9, term=1, commit=8)
    checks = {index: desk.raft.tail.checksum_at(index) for index in range(1, 11)}
    repeated = desk.append(*[1] * count, prev=4, term=1)
    desk.raft.tail.evict(0, 8)
    ((_leader, answer),) = sent_after_sync(desk.receive(N2, repeated))
    assert answer == AppendAccepted(1, answer.index, checks[answer.index])
    assert answer.index >= 4 + count

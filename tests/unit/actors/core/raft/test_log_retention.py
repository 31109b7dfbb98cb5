"""Log compaction: which entries a node trims from the start of its log.

`RaftHarness(*terms)` is node n1 of three, with a fixed first log entry followed by entries of these
terms.
"""

import dataclasses

import pytest
from msgspec.structs import replace

from dkv._limits import MIB
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import (
    AdvanceBase,
    AppendAccepted,
    DiskPressure,
    DiskSpaceChanged,
    Durable,
    Heartbeat,
)
from dkv_actors.core.raft.settings import RETENTION, LogRetention
from tests.support.actors.raft_harness import (
    CONFIG,
    N1,
    N2,
    RaftHarness,
    build_log,
    persist_requests,
    sent_after_sync,
    sent_to,
)

LOG_LENGTH = RETENTION.catch_up_entries + RETENTION.step + 1


def trim_replicated_log(*, keep_log: bool) -> list[AdvanceBase]:
    """Return the trim requests for a long, applied log that all members have."""
    retention = None if keep_log else RETENTION
    harness = RaftHarness(*[1] * LOG_LENGTH, term=1, commit=LOG_LENGTH, retention=retention)
    outbox = harness.receive(
        N2,
        Heartbeat(
            term=1, round=1, commit_index=LOG_LENGTH, match_index=0, min_match_index=LOG_LENGTH
        ),
    )
    outbox += harness.receive(N1, Durable(LOG_LENGTH))
    return [msg for msg in sent_to(Local.LOG, outbox) if isinstance(msg, AdvanceBase)]


def test_idle_follower_trims_its_log_at_a_heartbeat() -> None:
    # Until the bootstrap has stored a configuration, every turn does maintenance anyway.
    config = dataclasses.replace(CONFIG, index=1)
    harness = RaftHarness(*[1] * LOG_LENGTH, term=1, commit=LOG_LENGTH, config=config)
    harness.receive(N2, harness.heartbeat())
    harness.receive(N1, Durable(LOG_LENGTH))
    harness.wait(harness.raft.timing.heartbeat_us)
    outbox = harness.receive(N2, replace(harness.heartbeat(), min_match_index=LOG_LENGTH))
    assert AdvanceBase(LOG_LENGTH - RETENTION.catch_up_entries) in sent_to(Local.LOG, outbox)


def test_entries_that_every_member_has_are_trimmed_except_the_newest() -> None:
    assert trim_replicated_log(keep_log=False) == [
        AdvanceBase(LOG_LENGTH - RETENTION.catch_up_entries)
    ]


def trim_with_lagging_member(retention: LogRetention) -> list[AdvanceBase]:
    """Return the trim requests for a log of 1 MB entries, of which one member has only three."""
    harness = RaftHarness(*[1] * LOG_LENGTH, term=1, commit=LOG_LENGTH, retention=retention)
    for entry in build_log(*[1] * LOG_LENGTH):
        harness.raft.log_size.add(entry.index, 1_000_000)
    outbox = harness.receive(
        N2, Heartbeat(term=1, round=1, commit_index=LOG_LENGTH, match_index=0, min_match_index=3)
    )
    outbox += harness.receive(N1, Durable(LOG_LENGTH))
    return [msg for msg in sent_to(Local.LOG, outbox) if isinstance(msg, AdvanceBase)]


def test_entries_that_a_member_lacks_are_kept_within_limits() -> None:
    assert trim_with_lagging_member(RETENTION._replace(entries=LOG_LENGTH, bytes=10**12))[
        -1
    ] == AdvanceBase(through=3)
    assert trim_with_lagging_member(
        LogRetention(catch_up_entries=10, entries=100, step=1, bytes=10**12)
    )[-1] == AdvanceBase(LOG_LENGTH + 1 - 100)
    byte_limit = LogRetention(catch_up_entries=10, entries=LOG_LENGTH, step=1, bytes=50_000_000)
    trim = trim_with_lagging_member(byte_limit)[-1]
    assert LOG_LENGTH - 52 <= trim.through <= LOG_LENGTH - 44


def create_follower_with_large_entries(
    count: int, retention: LogRetention = RETENTION
) -> RaftHarness:
    """Return a follower with `count` committed entries that are accounted as 1 MiB each."""
    harness = RaftHarness(*[1] * (count - 1), term=1, commit=count, retention=retention)
    for index in range(1, count + 1):
        harness.raft.log_size.add(index, MIB)
    return harness


@pytest.mark.parametrize(
    ("disk_pressure", "retained_count"),
    [(DiskPressure.NONE, 16), (DiskPressure.LOW, 1)],
)
def test_short_log_of_large_entries_is_trimmed(
    disk_pressure: DiskPressure, retained_count: int
) -> None:
    harness = create_follower_with_large_entries(100)
    harness.receive(
        N2, Heartbeat(term=1, round=1, commit_index=100, match_index=0, min_match_index=100)
    )
    outbox = harness.receive(N1, DiskSpaceChanged(disk_pressure), Durable(index=100))
    assert [msg for msg in sent_to(Local.LOG, outbox) if isinstance(msg, AdvanceBase)] == [
        AdvanceBase(100 - retained_count)
    ]


def test_follower_accepts_no_entries_while_log_is_full_of_unapplied_entries() -> None:
    harness = create_follower_with_large_entries(150, RETENTION._replace(bytes=8 * MIB))
    # The state machine already has as many entries in flight as it may.
    harness.raft.state_machine.dispatched_index = 17
    append = harness.append(1, prev=150, term=1)
    assert not any(write.entries for write in persist_requests(harness.receive(N2, append)))
    harness.raft.state_machine.dispatched_index = 30
    harness.receive(N1, Durable(index=30))
    assert any(write.entries for write in persist_requests(harness.receive(N2, append)))


@pytest.mark.parametrize("full", ["disk", "log"])
def test_full_follower_still_accepts_an_append_without_entries(full: str) -> None:
    """After a restart, it learns only from this how far it may commit, and then trim, its log."""
    if full == "disk":
        harness = RaftHarness(1)
        harness.receive(N1, DiskSpaceChanged(DiskPressure.CRITICAL))
    else:
        harness = create_follower_with_large_entries(150, RETENTION._replace(bytes=8 * MIB))
        harness.raft.state_machine.dispatched_index = 17
    last = harness.raft.log.last
    outbox = harness.receive(N2, harness.append(prev=last.index, term=1))
    assert sent_after_sync(outbox) == [(N2, AppendAccepted(1, last.index, last.checksum))]


def test_entries_beyond_durable_index_are_never_trimmed() -> None:
    harness = RaftHarness(
        *[1] * LOG_LENGTH,
        term=1,
        commit=LOG_LENGTH,
        retention=LogRetention(catch_up_entries=10, entries=20, step=1),
    )
    harness.receive(
        N2, Heartbeat(term=1, round=1, commit_index=LOG_LENGTH, match_index=0, min_match_index=3)
    )
    outbox = harness.receive(N1, Durable(index=50))
    assert [msg for msg in sent_to(Local.LOG, outbox) if isinstance(msg, AdvanceBase)] == [
        AdvanceBase(through=40)
    ]


def test_nothing_is_trimmed_without_retention_policy() -> None:
    assert trim_replicated_log(keep_log=True) == []


@pytest.mark.parametrize("count", [0, 2])
def test_duplicate_of_evicted_entries_is_acknowledged_with_correct_checksum(count: int) -> None:
    harness = RaftHarness(*[1] * 9, term=1, commit=8)
    checksums = {index: harness.raft.log.checksum_at(index) for index in range(1, 11)}
    duplicate = harness.append(*[1] * count, prev=4, term=1)
    harness.raft.log.evict(0, 8)
    ((_leader, response),) = sent_after_sync(harness.receive(N2, duplicate))
    assert response == AppendAccepted(
        term=1, index=response.index, checksum=checksums[response.index]
    )
    assert response.index >= 4 + count

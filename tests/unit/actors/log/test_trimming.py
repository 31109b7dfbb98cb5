"""Trimming the start of the log. The last trimmed entry becomes the log's base.

The cluster configuration in trimmed entries moves into the hard state, so those entries are
verified first. Most tests use the in-memory store, where a corrupt row looks as it does in SQLite.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from dkv._errors import ExitCode, FatalError
from dkv._limits import MIB, MS
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.counters import Counters
from dkv_actors.core.log_store import HardState, Watermark
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import (
    Entry,
    EntryKind,
    create_entry,
    entry_position,
    pack_bootstrapped,
)
from dkv_actors.core.messages.messages import AdvanceBase, Persist
from dkv_actors.core.raft.configuration import MemberRecord, pack_change, pack_members
from dkv_actors.log.log import Log
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from tests.support.actors.sample_log import GENESIS, HARD_STATE
from tests.support.stores import MemoryDiskSpace, MemoryLogStore, MemoryWatermarkStore, SimDisk

# 7 and 8 are the ids of the members' data directories.
MEMBERS = pack_members([("n1", 7)])
ADD_N2 = pack_change((MemberRecord("n1", 7, True), MemberRecord("n2", 8, True)), ())


def build_entries() -> list[Entry]:
    log = [GENESIS]
    kinds = (
        EntryKind.INITIAL_CONFIG,
        EntryKind.BOOTSTRAPPED,
        EntryKind.NOOP,
        EntryKind.NOOP,
        EntryKind.CONFIG_CHANGE,
        EntryKind.NOOP,
    )
    for index, kind in enumerate(kinds, 2):
        payload = {
            EntryKind.INITIAL_CONFIG: MEMBERS,
            EntryKind.BOOTSTRAPPED: pack_bootstrapped(CURRENT_RELEASE.level),
            EntryKind.CONFIG_CHANGE: ADD_N2,
        }.get(kind, b"")
        log.append(
            create_entry(
                log[-1].checksum,
                index=index,
                term=1,
                kind=kind,
                cluster_time_ms=5,  # The replicated clock that expires leases.
                timestamp_ms=6,
                payload=payload,
            )
        )
    return log


def trim(disk: SimDisk, through: int) -> HardState:
    log_store = MemoryLogStore(disk)
    watermark_store = MemoryWatermarkStore(disk)
    hard_state = log_store.hard_state()
    assert hard_state is not None
    watermark = Watermark(*entry_position(build_entries()[-1]), 0, 0)
    last = watermark.position
    config_indexes = [i for i in (2, 3, 6) if i > hard_state.base.index]
    disk_space = MemoryDiskSpace(disk)
    log = Log(
        log_store,
        watermark_store,
        disk_space,
        hard_state,
        watermark,
        last,
        (),
        config_indexes,
        Counters(),
    )
    log.handle([AdvanceBase(through)], Instant(0, 0))
    assert disk.hard_state is not None
    return disk.hard_state


@pytest.fixture
def disk() -> SimDisk:
    disk = SimDisk()
    MemoryLogStore(disk).create(HARD_STATE, build_entries())
    return disk


def test_trim_moves_configuration_into_hard_state(disk: SimDisk) -> None:
    hard_state = trim(disk, 4)
    config = hard_state.configuration()
    assert (config.initial_config_index, config.members, config.bootstrapped_index) == (
        2,
        (("n1", 7),),
        3,
    )
    assert hard_state.base == entry_position(build_entries()[3])
    assert trim(disk, 5).configuration() == config
    assert trim(disk, 7).configuration().names == ("n1", "n2")


def corrupt_entry(index: int, **fields: object) -> Callable[[SimDisk], object]:
    return lambda disk: disk.entries.update({index: replace(disk.entries[index], **fields)})


@pytest.mark.parametrize(
    "corrupt",
    [
        corrupt_entry(2, payload=pack_members([("n1", 6)])),
        corrupt_entry(2, payload=b"\xc1"),
        corrupt_entry(2, kind=EntryKind.NOOP),
        corrupt_entry(2, checksum=bytes(8)),
        corrupt_entry(3, checksum=bytes(8)),
        corrupt_entry(5, checksum="text"),  # Only read to verify the checksum of entry 6.
        corrupt_entry(5, checksum=None),
        corrupt_entry(6, checksum=bytes(8)),
        corrupt_entry(6, kind=EntryKind.NOOP),  # Would silently drop a membership change.
        corrupt_entry(6, payload=MEMBERS),
        corrupt_entry(7, cluster_time_ms=6),
        corrupt_entry(7, kind=EntryKind.BOOTSTRAPPED),
        lambda disk: disk.entries.pop(7),
        lambda disk: disk.entries.pop(6),
        lambda disk: disk.entries.pop(2),
    ],
)
def test_trimming_corrupt_entry_is_a_storage_fault(
    disk: SimDisk, corrupt: Callable[[SimDisk], object]
) -> None:
    corrupt(disk)
    with pytest.raises(FatalError) as caught:
        trim(disk, 7)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


@pytest.mark.ci
@pytest.mark.parametrize("situation", ["idle", "busy", "busy and short of space"])
def test_trim_releases_disk_space(tmp_path: Path, situation: str) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    disk = SimDisk()
    if situation == "busy and short of space":
        disk.available_bytes = 200 * MIB
    entries = build_entries()
    log_store.create(HARD_STATE, entries)
    log_store.preallocate_wal(MIB)
    last = entry_position(entries[-1])
    stores = log_store, MemoryWatermarkStore(disk), MemoryDiskSpace(disk)
    log = Log(*stores, HARD_STATE, Watermark(*last, 0, 0), last, (), (2, 3, 6), Counters())

    def next_persist(size: int) -> Persist:
        entries.append(
            create_entry(
                entries[-1].checksum,
                index=len(entries) + 1,
                term=1,
                kind=EntryKind.NOOP,
                cluster_time_ms=5,
                timestamp_ms=6,
                payload=bytes(size),
            )
        )
        return Persist(len(entries) - last.index, 0, (entries[-1],), 1, 0, len(entries), ())

    log.handle([next_persist(MIB) for _ in range(10)], Instant(0, 0))
    log.handle([AdvanceBase(len(entries) - 1)], Instant(0, 0))
    assert 10 * MIB < log_store.stats().log_bytes < 23 * MIB
    if situation == "idle":
        while log.deadline < 1_000 * MS:
            log.handle([], Instant(log.deadline, 0))
    else:
        for now_us in range(0, 3_000 * MS, 100 * MS):
            log.handle([next_persist(100)], Instant(now_us, 0))
    assert (log_store.stats().log_bytes < 5 * MIB) == (situation != "busy")
    assert list(log_store.entries(1, len(entries))) == entries[last.index + 9 :]
    log_store.close()


@pytest.mark.parametrize("watermark_index", [4, 6])
def test_the_first_entry_after_the_base_can_be_replaced(
    disk: SimDisk, watermark_index: int
) -> None:
    """The watermark is written lazily, so it may precede the base."""
    hard_state = trim(disk, 6)
    entries = build_entries()
    watermark = Watermark(*entry_position(entries[watermark_index - 1]), 0, 0)
    stores = MemoryLogStore(disk), MemoryWatermarkStore(disk), MemoryDiskSpace(disk)
    last = entry_position(entries[-1])
    log = Log(*stores, hard_state, watermark, last, (last,), (), Counters())
    replacement = create_entry(
        hard_state.base.checksum,
        index=7,
        term=2,
        kind=EntryKind.NOOP,
        cluster_time_ms=5,
        timestamp_ms=6,
        payload=b"",
    )
    # Truncate from index 7 and append the replacement, in term 2 with commit index 6.
    log.handle([Persist(1, 7, (replacement,), 2, 0, 6, ())], Instant(0, 0))
    assert list(disk.entries.values()) == [replacement]

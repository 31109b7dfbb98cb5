"""Advancing the log's base: what moves from its entries into the hard state is verified first.

The store is the one in memory; a damaged row looks the same in SQLite's.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from dkv.counters import Counters
from dkv.errors import ExitCode, FatalError
from dkv.ids import ClusterSeed
from dkv.limits import MIB, MS, NEVER_US, ClusterLimits
from dkv.messages.address import Instant
from dkv.messages.entries import (
    Entry,
    EntryKind,
    LogPosition,
    create_entry,
    entry_position,
    genesis,
)
from dkv.messages.messages import AdvanceBase, Persist
from dkv.raft.configuration import MemberRecord, pack_change, pack_members
from dkv_actors.log.log import Log
from dkv_actors.storage import interfaces as ports
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState
from dkv_actors.storage.log_db import SqliteLogStore
from tests.support.stores import MemoryDiskSpace, MemoryLogStore, MemoryWatermarkStore, SimDisk

FIRST = genesis(ClusterSeed(b"", "", ("n1",)), ClusterLimits())
HARD = HardState(DIRECTORY_FORMAT, "n1", 7, False, FIRST.payload, FIRST.checksum)
MEMBERS = pack_members([("n1", 7)])
JOINED = pack_change((MemberRecord("n1", 7, True), MemberRecord("n2", 8, True)), ())


def entries() -> list[Entry]:
    found = [FIRST]
    kinds = (
        EntryKind.INITIAL_CONFIG,
        EntryKind.BOOTSTRAPPED,
        EntryKind.NOOP,
        EntryKind.NOOP,
        EntryKind.CONFIG_CHANGE,
        EntryKind.NOOP,
    )
    for index, kind in enumerate(kinds, 2):
        payload = {EntryKind.INITIAL_CONFIG: MEMBERS, EntryKind.CONFIG_CHANGE: JOINED}.get(
            kind, b""
        )
        found.append(
            create_entry(
                found[-1].checksum,
                index=index,
                term=1,
                kind=kind,
                cluster_time_ms=5,
                wall_ms=6,
                payload=payload,
            )
        )
    return found


def cut(disk: SimDisk, through: int) -> HardState:
    log_store = MemoryLogStore(disk)
    watermark_store = MemoryWatermarkStore(disk)
    hard = log_store.hard_state()
    assert hard is not None
    watermark = ports.Watermark(*entry_position(entries()[-1]), 0, 0)
    last = LogPosition(*watermark[:3])
    configuring = [i for i in (2, 3, 6) if i > hard.base.index]
    disk_space = MemoryDiskSpace(disk)
    log = Log(
        log_store, watermark_store, disk_space, hard, watermark, last, (), configuring, Counters()
    )
    log.handle([AdvanceBase(through)], Instant(0, 0))
    assert disk.hard_state is not None
    return disk.hard_state


@pytest.fixture
def disk() -> SimDisk:
    found = SimDisk()
    MemoryLogStore(found).create(HARD, entries())
    return found


def test_the_configuration_of_intact_entries_is_kept(disk: SimDisk) -> None:
    hard = cut(disk, 4)
    config = hard.configuration()
    assert (config.initial_config_index, config.members, config.bootstrapped_index) == (
        2,
        (("n1", 7),),
        3,
    )
    assert hard.base == entry_position(entries()[3])
    assert cut(disk, 5).configuration() == config
    assert cut(disk, 7).configuration().names == ("n1", "n2")


def damaged(index: int, **fields: object) -> Callable[[SimDisk], object]:
    return lambda disk: disk.entries.update({index: replace(disk.entries[index], **fields)})


@pytest.mark.parametrize(
    "damage",
    [
        damaged(2, payload=pack_members([("n1", 6)])),
        damaged(2, payload=b"\xc1"),
        damaged(2, kind=EntryKind.NOOP),
        damaged(2, checksum=bytes(8)),
        damaged(3, checksum=bytes(8)),
        damaged(5, checksum="text"),  # only read as the checksum before entry 6
        damaged(5, checksum=None),
        damaged(6, checksum=bytes(8)),
        damaged(6, kind=EntryKind.NOOP),  # once, the node forgot who had joined
        damaged(6, payload=MEMBERS),
        damaged(7, cluster_time_ms=6),
        damaged(7, kind=EntryKind.BOOTSTRAPPED),
        lambda disk: disk.entries.pop(7),
        lambda disk: disk.entries.pop(6),
        lambda disk: disk.entries.pop(2),
    ],
)
def test_a_damaged_entry_is_a_storage_fault(
    disk: SimDisk, damage: Callable[[SimDisk], object]
) -> None:
    damage(disk)
    with pytest.raises(FatalError) as caught:
        cut(disk, 7)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


@pytest.mark.parametrize("is_idle", [True, False], ids=["no more entries", "small entries"])
def test_log_db_and_its_wal_give_the_space_back(tmp_path: Path, is_idle: bool) -> None:
    log_store = SqliteLogStore(tmp_path / "log.db")
    disk = SimDisk()
    held = entries()
    log_store.create(HARD, held)
    log_store.preallocate_wal(MIB)
    last = entry_position(held[-1])
    stores = log_store, MemoryWatermarkStore(disk), MemoryDiskSpace(disk)
    log = Log(*stores, HARD, ports.Watermark(*last, 0, 0), last, (), (2, 3, 6), Counters())

    def write(size: int) -> Persist:
        held.append(
            create_entry(
                held[-1].checksum,
                index=len(held) + 1,
                term=1,
                kind=EntryKind.NOOP,
                cluster_time_ms=5,
                wall_ms=6,
                payload=bytes(size),
            )
        )
        return Persist(len(held) - last.index, 0, (held[-1],), 1, 0, len(held), ())

    log.handle([write(MIB) for _ in range(10)], Instant(0, 0))
    log.handle([AdvanceBase(len(held) - 1)], Instant(0, 0))
    assert 10 * MIB < log_store.sizes()["log_bytes"] < 23 * MIB
    if is_idle:
        while log.deadline < NEVER_US:
            log.handle([], Instant(log.deadline, 0))
    else:
        for now_us in range(0, 3_000 * MS, 100 * MS):
            log.handle([write(100)], Instant(now_us, 0))
    assert log_store.sizes()["log_bytes"] < 5 * MIB
    assert list(log_store.entries(1, len(held))) == held[last.index + 9 :]
    log_store.close()


@pytest.mark.parametrize("marked", [4, 6])
def test_the_first_entry_after_the_base_can_be_replaced(disk: SimDisk, marked: int) -> None:
    """The watermark is written lazily, so after a crash it may be older than the base."""
    hard = cut(disk, 6)
    held = entries()
    watermark = ports.Watermark(*entry_position(held[marked - 1]), 0, 0)
    stores = MemoryLogStore(disk), MemoryWatermarkStore(disk), MemoryDiskSpace(disk)
    last = entry_position(held[-1])
    log = Log(*stores, hard, watermark, last, (last,), (), Counters())
    other = create_entry(
        hard.base.checksum,
        index=7,
        term=2,
        kind=EntryKind.NOOP,
        cluster_time_ms=5,
        wall_ms=6,
        payload=b"",
    )
    log.handle([Persist(1, 7, (other,), 2, 0, 6, ())], Instant(0, 0))
    assert list(disk.entries.values()) == [other]

"""The accounting of live data and history, and the limits that are applied to it."""

from random import Random
from unittest.mock import patch

import pytest

from dkv._limits import KIB
from dkv_actors.core.kv.retention import (
    UNLIMITED,
    DeletionGrace,
    StorageLimits,
    compaction_target,
    purge_backlog,
)
from dkv_actors.core.kv.usage import HistorySize
from dkv_actors.core.limits import KEY_OVERHEAD_BYTES, TOMBSTONE_KEY_WEIGHT
from tests.support.actors.replica import Replica
from tests.support.seeds import seeds


def replica_with_history(versions: int) -> Replica:
    """Return a replica with one live key, and old versions of 100 bytes each."""
    replica = Replica()
    for _ in range(versions + 1):
        replica.put(b"k", bytes(99))
    return replica


@patch("dkv_actors.core.kv.usage._BLOCK_ENTRIES", 3)
@pytest.mark.parametrize("seed", seeds(4))
def test_usage_matches_a_model_across_compactions_and_restarts(seed: int) -> None:
    rng = Random(seed)
    replica = Replica()
    live: dict[bytes, int] = {}
    history: list[tuple[int, int]] = []  # The revision at which each version arose, and its size.
    purged_revision = 0
    for _ in range(120):
        key = b"k" * rng.randint(1, 4)
        action = rng.choice(["put"] * 5 + ["delete", "delete", "compact", "purge", "restart"])
        revision = replica.state.revision + 1
        if action == "put":
            history += [(revision, live[key])] if key in live else []
            value = bytes(rng.choice((0, 1, 300)))
            replica.put(key, value)
            live[key] = len(key + value)
        elif action == "delete" and key in live:
            replica.execute("delete", key=key)
            history += [(revision, live.pop(key)), (revision, TOMBSTONE_KEY_WEIGHT * len(key))]
        elif action == "compact":
            replica.execute("compact", keep=rng.randrange(8))
        elif action == "purge":
            replica.run_compaction()
            purged_revision = replica.state.compacted_revision
        elif action == "restart":
            replica.state.commit()
            replica = replica.restart()
        usage = replica.state.keys.usage
        kept = [size for arose, size in history if arose > replica.state.compacted_revision]
        stored = [size for arose, size in history if arose > purged_revision]
        assert usage.live_keys == len(live)
        assert usage.live_bytes == sum(live.values()) + len(live) * KEY_OVERHEAD_BYTES
        assert (usage.history_versions, usage.history_bytes) == (len(kept), sum(kept))
        assert (usage.unpurged_versions, usage.unpurged_bytes) == (len(stored), sum(stored))
        assert usage.history_after(replica.state.compacted_id) == HistorySize(len(kept), sum(kept))


@pytest.mark.parametrize("limits", [StorageLimits(1, 32, 0), StorageLimits(1, 0, 3_200)])
def test_either_limit_compacts_the_oldest_history_with_some_slack(limits: StorageLimits) -> None:
    replica = replica_with_history(32)
    usage = replica.state.keys.usage
    assert compaction_target(usage, limits) is None
    replica.put(b"k", b"")
    assert compaction_target(usage, limits) == replica.state.revision - 30
    assert compaction_target(usage, UNLIMITED) is None


def test_one_revision_can_exceed_the_limit() -> None:
    replica = Replica()
    limits = StorageLimits(history_versions=5)
    for number in range(9):
        replica.put(b"%d" % number, b"")
    assert compaction_target(replica.state.keys.usage, limits) is None
    replica.execute("delete_range", start=b"0", end=b"9")
    assert compaction_target(replica.state.keys.usage, limits) == replica.state.revision


def test_history_borrows_deleted_space_only_until_the_live_data_grows_back() -> None:
    replica = Replica()
    usage = replica.state.keys.usage
    limits = StorageLimits(history_versions=0, history_bytes=1_000)
    grace = DeletionGrace()
    replica.put(b"old", bytes(9_000))
    assert grace.extend(limits, usage, 0) == limits
    replica.execute("delete", key=b"old")
    assert compaction_target(usage, grace.extend(limits, usage, 1)) is None
    replica.put(b"new", bytes(9_000))
    assert grace.extend(limits, usage, 2) == limits


def test_allowance_for_unpurged_history_grows_with_the_live_data() -> None:
    replica = replica_with_history(30)
    usage = replica.state.keys.usage
    limits = StorageLimits(history_bytes=1_000)
    assert purge_backlog(usage, limits) == 0
    replica.execute("compact")
    assert purge_backlog(usage, limits) == 2
    replica.put(b"l", bytes(16_000 - usage.live_bytes - KEY_OVERHEAD_BYTES - 1))
    assert purge_backlog(usage, limits) == 0.5


def test_defaults_hold_ten_minutes_of_100_updates_per_second_of_4_kib() -> None:
    # Scaled down to a thousandth.
    limits = StorageLimits(*(limit // 1_000 for limit in StorageLimits()))
    replica = Replica()
    while (target := compaction_target(replica.state.keys.usage, limits)) is None:
        replica.put(b"k" * KIB, bytes(4 * KIB))
    assert replica.state.revision - target >= 60

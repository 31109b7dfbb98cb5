"""Where a `history` result says that the cluster's history begins."""

import pytest

from dkv._limits import MIB
from dkv._protocol.results import HistoryResult
from dkv_actors.core.kv.cache import VersionCache
from dkv_actors.core.kv.steps import OPERATION_US
from tests.support.actors.replica import Replica, create_bootstrapped_replica


def read_start(replica: Replica) -> tuple[int | None, int]:
    result = HistoryResult.from_wire(replica.read("history", key=b"unrelated").result)
    return result.compact_revision, result.compact_timestamp_ms


@pytest.mark.parametrize("revision", range(2, 8))
def test_start_is_the_time_of_the_compacted_revision_whatever_is_purged(revision: int) -> None:
    replica = create_bootstrapped_replica()
    times = {}
    replica.put(b"quiet", b"v")
    times[2] = 1_000
    for value in b"1", b"2", None, b"3", None:
        replica.cluster_time_ms += 10
        response = replica.put(b"k", value) if value else replica.execute("delete", key=b"k")
        times[response.revision] = 1_000 + replica.cluster_time_ms
    assert read_start(replica) == (0, 0)
    for compacted in revision - 1, revision:
        replica.cluster_time_ms += 10
        replica.execute("compact", revision=compacted)
        assert read_start(replica) == (compacted, times[max(compacted, 2)])
    replica.run_compaction()
    replica.state.commit()
    replica.state.store.poll_commit(wait=True)
    assert read_start(replica.restart()) == (revision, times[revision])


def test_start_at_a_revision_without_changes_is_unknown_until_the_next_write() -> None:
    replica = create_bootstrapped_replica()
    replica.execute("compact")
    assert read_start(replica) == (1, 0)
    replica.cluster_time_ms = 50
    replica.put(b"k", b"v")
    assert read_start(replica) == (1, 1_050)


def test_large_value_at_the_compacted_revision_is_read_once() -> None:
    replica = create_bootstrapped_replica()
    state = replica.state
    state.cache = VersionCache(state.store, state.budget, 0)
    replica.put(b"k", bytes(MIB))
    replica.execute("compact")
    first = read_start(replica)
    spent_us = state.budget.spent_us
    assert read_start(replica) == first == (2, 1_000)
    assert state.budget.spent_us - spent_us < OPERATION_US

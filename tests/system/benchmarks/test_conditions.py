"""`make bench` notices if a delay is not in effect, or if dkv does not compact."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from benchmarks.clients.delays import Delays, check_delays, create_delayed_store, find_obstacle
from benchmarks.clients.dkv import DkvStore
from benchmarks.clients.worker import Worker
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.history import FILL_BATCH_KEYS
from tests.support.host.privileges import privileges
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly
DELAYS = Delays(sync_ms=1, round_trip_ms=2)


def create_with_fast_syncs(directory: Path, wrapper: list[str]) -> DkvStore:
    return DkvStore(directory, wrapper=[word for word in wrapper if "--inject" not in word])


def create_with_fast_peer(directory: Path, wrapper: list[str]) -> DkvStore:
    """The ports are exempt when the delay is set up, but not when it is checked."""
    store = DkvStore(directory, wrapper=wrapper)
    answers = iter([[store._cluster.nodes["n1"].peer_port], []])
    store.internal_ports = lambda: next(answers)
    return store


@pytest.mark.parametrize(
    ("create", "problem"),
    [(create_with_fast_syncs, "delayed only 0 syncs"), (create_with_fast_peer, "instead of 2 ms")],
)
def test_missing_delay_fails(tmp_path: Path, create: Callable[..., DkvStore], problem: str) -> None:
    if obstacle := find_obstacle():
        pytest.skip(obstacle)
    with privileges():
        worker = Worker("dkv", partial(create_delayed_store, create, DELAYS), tmp_path)
    with closing(worker), pytest.raises(RunFailedError, match=problem):
        worker.call(partial(check_delays, DELAYS, tmp_path))


def test_dkv_counts_as_compacting_only_with_a_full_history(tmp_path: Path) -> None:
    keys = [b"%d" % number for number in range(FILL_BATCH_KEYS)]
    with closing(DkvStore(tmp_path, size=1, history_versions=1_600)) as store:
        store.start()
        with store.connect() as client:
            client.put_all(dict.fromkeys(keys, b""))
            store.history.fill(keys)
            with store.history.compacting() as has_compacted:
                client.put(b"a new key adds no history", b"")
                assert not has_compacted()
                client.put(keys[0], b"")
                wait_until(has_compacted, "dkv purges")

"""Keeps a system's history full, which is the normal state of a cluster.

Each write then also costs the removal of an old version. A fresh cluster postpones that work until
after the end of a short benchmark.
"""

import os
import random
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from statistics import mean
from typing import Protocol

from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.results import Run
from benchmarks.harness.workloads import VALUE_BYTES
from dkv_actors.core.kv.retention import DEFAULT_HISTORY_VERSIONS

FILL_BATCH_KEYS = 100
_FILL_THREADS = 4
_MAX_WRITES_WITHOUT_COMPACTION = DEFAULT_HISTORY_VERSIONS // 2


class History(Protocol):
    """The old versions in a cluster, of which it keeps a fixed number."""

    def fill(self, keys: Sequence[bytes]) -> None:
        """Overwrite these existing keys until the history is full."""

    def compacting(self) -> AbstractContextManager[Callable[[], bool]]:
        """Compact during a `with` block, in which each write must create a single version.

        The block gets a function that returns whether old versions have been removed since.
        """


def overwrite(
    put_all: Callable[[dict[bytes, bytes]], object], keys: Sequence[bytes], versions: int
) -> None:
    """Write `versions` values to random keys, in transactions of `FILL_BATCH_KEYS`."""

    def put_batch(_number: int) -> None:
        put_all({key: os.urandom(VALUE_BYTES) for key in random.sample(keys, FILL_BATCH_KEYS)})

    with ThreadPoolExecutor(_FILL_THREADS) as pool:
        list(pool.map(put_batch, range(versions // FILL_BATCH_KEYS)))


def repeat_until_compacted(history: History, measure: Callable[[], Run]) -> Run:
    """Measure the throughput of writes until it includes a compaction, and return the average.

    Systems compact after a number of writes, so a slower one has to be measured for longer.

    Raises:
        RunFailedError: The system does not compact.
    """
    runs: list[Run] = []
    latencies_ms: list[float] = []
    with history.compacting() as has_compacted:
        while not runs or not has_compacted():
            if len(latencies_ms) > _MAX_WRITES_WITHOUT_COMPACTION:
                raise RunFailedError(f"no history was removed during {len(latencies_ms):,} writes")
            runs.append(measure())
            latencies_ms += runs[-1].latencies_ms
    return Run(
        mean(run.value for run in runs),
        latencies_ms,
        mean(run.cpu_us for run in runs),
        mean(run.client_cpu_us for run in runs),
    )

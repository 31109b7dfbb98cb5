"""Fill a node's quota and history, and fail if it needs more than the sizing formulas say.

python -m benchmarks.scenarios.sizing [--scale 1] [--shapes tiny leased long medium large]
"""

import argparse
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import cleanup, machine, sizing
from dkv._limits import MIB
from dkv.client import Client, Do
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.limits import KEY_OVERHEAD_BYTES
from tests.support.processes.cluster import Cluster

_BATCH_KEYS = 1_000
_LEASE_TTL_S = 86_400
_TIMEOUT_S = 600


class Shape(NamedTuple):
    """What all keys of one run look like."""

    key_bytes: int
    value_bytes: int
    is_leased: bool = False


SHAPES = {
    "tiny": Shape(8, 0),
    "leased": Shape(8, 0, is_leased=True),
    "long": Shape(1_000, 0),
    "medium": Shape(50, 2_100),
    "large": Shape(50, 200_000),
}


def _write(kv: Client, shape: Shape, limits: StorageLimits, directory: Path) -> float:
    """Fill the quota, replace keys until the history has filled twice, and return the peak MiB."""
    size = shape.key_bytes + shape.value_bytes
    batch = min(_BATCH_KEYS, MIB // size)
    live_count = limits.quota // (size + KEY_OVERHEAD_BYTES) // batch * batch
    # Deletions are the most expensive history, and each adds two versions to it.
    replaced_count = min(limits.history_versions, 2 * limits.history_bytes // size)
    peak_mib = 0.0

    def key(number: int) -> bytes:
        return b"%0*d" % (shape.key_bytes, number)

    for first in range(0, live_count + replaced_count, batch):
        numbers = range(first, first + batch)
        if first >= live_count:
            kv.txn(then=[Do.delete(key(number - live_count)) for number in numbers])
        lease = first + 1 if shape.is_leased else 0
        grants = [Do.lease_grant(lease, _LEASE_TTL_S)] if lease else []
        puts = [Do.put(key(n), os.urandom(shape.value_bytes), lease=lease) for n in numbers]
        kv.txn(then=grants + puts)
        peak_mib = max(peak_mib, machine.disk_mib(directory))
    return peak_mib


def _check(name: str, limits: StorageLimits) -> bool:
    """Print a shape's peak usage, including a list and a restart, and return whether it fits."""
    shape = SHAPES[name]
    options = [*sizing.storage_options(limits), f"--txn-ops-max={_BATCH_KEYS + 1}"]
    with ExitStack() as stack:
        directory = cleanup.create_scratch_directory(stack)
        cluster = stack.enter_context(Cluster(directory, 1, options=options))
        cluster.wait_timeout_s = _TIMEOUT_S
        with cluster.serve().client() as kv:
            disk = _write(kv, shape, limits, cluster.data_dir("n1"))
            keys = sum(1 for _item in kv.list(b""))
        memory = machine.peak_memory_mib(cluster.processes["n1"].pid)
        cluster.kill("n1")
        memory = max(memory, machine.peak_memory_mib(cluster.serve().processes["n1"].pid))
    max_memory = sizing.memory_mib(limits, keys, shape.key_bytes, keys if shape.is_leased else 0)
    max_disk = sizing.disk_mib(limits)
    print(
        f"{name}, {keys:,} keys: memory {memory:,.0f} MiB (formula: {max_memory:,.0f}), "
        f"disk {disk:,.0f} MiB (formula: {max_disk:,.0f})",
        flush=True,
    )
    return memory <= max_memory and disk <= max_disk


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the default limits")
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    args = parser.parse_args()
    if args.scale < 0.01:
        parser.error("--scale must be at least 0.01")
    limits = StorageLimits(*(int(limit * args.scale) for limit in StorageLimits()))
    if exceeded := [name for name in args.shapes if not _check(name, limits)]:
        sys.exit(f"the sizing formulas are exceeded by: {', '.join(exceeded)}")


if __name__ == "__main__":
    cleanup.run(main)

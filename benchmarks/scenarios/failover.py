"""Measure the failover time under load, and count lost writes.

    python -m benchmarks.scenarios.failover [--trials 10]

One client increments a counter by compare-and-swap while 16 tasks put other keys. Each trial kills
the leader with SIGKILL and prints the time until the next successful increment.
"""

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

from dkv.client import AsyncClient, ConditionFailed, Rejected, Uncertain
from tests.support.processes.cluster import Cluster


class LoadState:
    """What the client tasks have written so far, and whether they should continue."""

    def __init__(self) -> None:
        self.running = True
        self.acknowledged = 0
        self.unknown = 0  # Increments that may or may not have been applied.
        self.last_success_s = 0.0
        self.last_values: dict[bytes, int] = {}


async def increment_counter(client: AsyncClient, state: LoadState) -> None:
    while state.running:
        item = await client.get(b"counter")
        value = int(item.value or b"0") if item else 0
        revision = item.key_revision if item else 0
        try:
            await client.put(b"counter", str(value + 1), expected=revision)
            state.acknowledged += 1
            state.last_success_s = time.monotonic()
        except ConditionFailed:
            pass
        except (Rejected, Uncertain) as error:
            state.unknown += isinstance(error, Uncertain)


async def write(client: AsyncClient, state: LoadState, number: int) -> None:
    step = 0
    while state.running:
        step += 1
        key = b"w%d" % number
        await client.put(key, b"%d" % step)
        state.last_values[key] = step


async def run_trial(cluster: Cluster, client: AsyncClient, state: LoadState) -> float:
    """Kill the leader and return the seconds until the next successful increment."""
    before = state.acknowledged
    while state.acknowledged < before + 100:
        await asyncio.sleep(0.01)
    leader = await asyncio.to_thread(cluster.leader)
    cluster.kill(leader)
    killed_at = time.monotonic()
    while state.last_success_s <= killed_at:
        await asyncio.sleep(0.002)
    gap = state.last_success_s - killed_at
    cluster.start(leader)
    await asyncio.to_thread(cluster.wait_serving, leader)
    return gap


async def measure(cluster: Cluster, trials: int) -> None:
    state = LoadState()
    async with cluster.async_client(timeout=30.0) as client, cluster.async_client() as writer:
        tasks = [asyncio.create_task(increment_counter(client, state))]
        tasks += [asyncio.create_task(write(writer, state, i)) for i in range(16)]
        gaps = []
        for _ in range(trials):
            gaps.append(await run_trial(cluster, client, state))
            print(f"  writes resumed after {gaps[-1]:.2f} s")
        state.running = False
        await asyncio.gather(*tasks)
        item = await client.get(b"counter")
        value = int(item.value or b"0") if item else 0
        lost = 0
        for key, step in state.last_values.items():
            item = await client.get(key)
            lost += item is None or int(item.value or b"-1") < step
    fast_trials = sum(gap <= 1.5 for gap in gaps)
    print(
        f"{fast_trials} of {trials} failovers completed within 1.5 s; the slowest took "
        f"{max(gaps):.2f} s"
    )
    print(
        f"counter value: {value} ({state.acknowledged} increments acknowledged, {state.unknown} "
        "with unknown outcome)"
    )
    print(f"acknowledged writes lost: {lost} of {len(state.last_values)} keys")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--trials", type=int, default=10)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="dkv-bench-") as directory,
        Cluster(Path(directory)) as cluster,
    ):
        cluster.start()
        cluster.wait_serving()
        asyncio.run(measure(cluster, args.trials))


if __name__ == "__main__":
    main()

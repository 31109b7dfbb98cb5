"""Measure how a flooding client affects the latency of a well-behaved client.

    python -m benchmarks.scenarios.flood [--seconds 10] [--times 10] [--reads]

The benchmark first measures the put throughput of a three-node cluster. A probe client then sends a
request every 20 ms: first alone, then while another connection to the same node sends `--times`
that throughput without waiting for responses. The output has the probe's latencies and errors, the
response codes of the flood, and the number of elections.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import zmq

from benchmarks.scenarios.common import run_load
from dkv.client import AsyncClient, RequestError
from dkv.protocol.ops import operation
from tests.support.processes.attackers import ProtocolClient, reply_code
from tests.support.processes.cluster import Cluster

_VALUE = b"v" * 256
_OPS_PER_MESSAGE = 16
_PAUSE_S = 0.02


def flood(directory: Path, node: str, port: int, rate: float, seconds: float, reads: bool) -> None:
    """Send up to `rate` operations per second and print the count of each outcome as JSON."""
    nodes = {node: SimpleNamespace(client_port=port)}
    cluster_stub: Any = SimpleNamespace(directory=directory, nodes=nodes)
    op = operation("get", key=b"f") if reads else operation("put", key=b"f", value=_VALUE)
    outcomes: dict[str, int] = {"sent": 0, "not sent": 0}
    with ProtocolClient(cluster_stub, node, "writer", options=[(zmq.SNDHWM, 1_000)]) as client:
        start = time.monotonic()
        while (elapsed_s := time.monotonic() - start) < seconds:
            due = int(rate * elapsed_s) - outcomes["sent"] - outcomes["not sent"]
            for _ in range(due // _OPS_PER_MESSAGE):
                if client.socket.poll(0, zmq.POLLOUT):
                    client.send(*[op] * _OPS_PER_MESSAGE)
                    outcomes["sent"] += _OPS_PER_MESSAGE
                else:
                    outcomes["not sent"] += _OPS_PER_MESSAGE
            _count_responses(client, outcomes)
    print(json.dumps(outcomes))


def _count_responses(client: ProtocolClient, outcomes: dict[str, int]) -> None:
    """Add the responses that have arrived to `outcomes`, counting each operation."""
    client.socket.poll(1)
    while client.has_reply():
        reply = client.receive()
        code = reply_code(reply)
        outcomes[code] = outcomes.get(code, 0) + (len(reply.results) or _OPS_PER_MESSAGE)


def start_flood(
    cluster: Cluster, node: str, rate: float, seconds: float, reads: bool
) -> "subprocess.Popen[str]":
    args = (cluster.directory, node, cluster.nodes[node].client_port, rate, seconds, int(reads))
    command = [sys.executable, "-m", "benchmarks.scenarios.flood", "--flood", *map(str, args)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


async def run_probe(client: AsyncClient, seconds: float, reads: bool) -> tuple[list[float], int]:
    """Send requests one at a time. Return the sorted latencies in ms and the error count."""
    latencies = []
    rejected = 0
    end = time.perf_counter() + seconds
    while (start := time.perf_counter()) < end:
        try:
            await (client.get(b"probe") if reads else client.put(b"probe", _VALUE))
        except RequestError:
            rejected += 1
        latencies.append((time.perf_counter() - start) * 1_000)
        await asyncio.sleep(_PAUSE_S)
    return sorted(latencies), rejected


async def count_elections(cluster: Cluster) -> int:
    """Return the number of elections since the start."""
    count = 0
    for name in cluster.names:
        async with cluster.async_client(name) as client:
            counters = (await client.status(0))["consensus"]["counters"]
            count += counters.get("elections", 0)
    return count


def print_latencies(label: str, latencies: list[float], rejected: int) -> float:
    """Print a summary of sorted latencies and return their 99th percentile."""
    p50 = latencies[len(latencies) // 2]
    p99 = latencies[len(latencies) * 99 // 100]
    print(
        f"{label:<8} {len(latencies)} requests, {rejected} rejected; p50 {p50:.2f} ms, p99 "
        f"{p99:.2f} ms, max {latencies[-1]:.2f} ms"
    )
    return p99


async def measure(cluster: Cluster, seconds: float, times: float, reads: bool) -> None:
    node = cluster.leader()
    async with cluster.async_client(node) as client:
        rate, _latencies = await run_load(client, 256, 3.0)
        print(f"baseline throughput: {rate:,.0f} puts/s (one client, 256 requests in flight)")
    async with cluster.async_client(node) as client:
        await run_probe(client, 1.0, reads)
        before = await count_elections(cluster)
        baseline_p99 = print_latencies("alone", *await run_probe(client, seconds, reads))
        process = start_flood(cluster, node, rate * times, seconds + 3, reads)
        await asyncio.sleep(2.0)
        flooded_p99 = print_latencies("flooded", *await run_probe(client, seconds, reads))
        output, _stderr = await asyncio.to_thread(process.communicate)
    print(f"flood results at {rate * times:,.0f} requests/s: {json.loads(output)}")
    elections = await count_elections(cluster) - before
    print(
        f"p99 latency during the flood: {flooded_p99 / baseline_p99:.1f} times the baseline; "
        f"leader elections: {elections}"
    )


def main() -> None:
    if sys.argv[1:2] == ["--flood"]:
        directory, node, port, rate, seconds, reads = sys.argv[2:]
        flood(Path(directory), node, int(port), float(rate), float(seconds), reads == "1")
        return
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--times", type=float, default=10.0)
    parser.add_argument("--reads", action="store_true")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="dkv-bench-") as directory,
        Cluster(Path(directory)) as cluster,
    ):
        cluster.start()
        cluster.wait_serving()
        asyncio.run(measure(cluster, args.seconds, args.times, args.reads))
        cluster.stop()


if __name__ == "__main__":
    main()

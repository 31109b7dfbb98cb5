"""How a flooding client affects a modest one.

    python -m benchmarks.scenarios.flood [--seconds 10] [--times 10] [--reads]

On three secured nodes it first measures what the cluster can do, with 256 puts (or gets) pending at
one node. Then a modest client at that node sends one request after the other with pauses of 20 ms:
alone, and while another connection sends, without waiting for answers, `--times` as much as the
cluster can do. Prints the modest client's waits and errors, the outcome of the flood, and the
number of elections.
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

from benchmarks.scenarios.common import load
from dkv.client import AsyncClient, RequestError
from dkv.protocol.ops import operation
from tests.support.processes.attackers import ProtocolClient, reply_code
from tests.support.processes.cluster import Cluster

_VALUE = b"v" * 256
_TOGETHER = 16  # operations per message of the flood
_PAUSE_S = 0.02


# -- the flood -----------------------------------------------------------------------------------
def flood(directory: Path, node: str, port: int, rate: float, seconds: float, reads: bool) -> None:
    """Send `rate` requests per second, or as fast as the socket accepts them. Prints the outcomes
    as JSON."""
    where: Any = SimpleNamespace(directory=directory, clients={node: port})
    op = operation("get", key=b"f") if reads else operation("put", key=b"f", value=_VALUE)
    outcomes: dict[str, int] = {"sent": 0, "not taken": 0}
    with ProtocolClient(where, node, "writer", options=[(zmq.SNDHWM, 1_000)]) as caller:
        began = time.monotonic()
        while (passed := time.monotonic() - began) < seconds:
            due = int(rate * passed) - outcomes["sent"] - outcomes["not taken"]
            for _ in range(due // _TOGETHER):
                if caller.socket.poll(0, zmq.POLLOUT):
                    caller.send(*[op] * _TOGETHER)
                    outcomes["sent"] += _TOGETHER
                else:
                    outcomes["not taken"] += _TOGETHER
            _hear(caller, outcomes)
    print(json.dumps(outcomes))


def _hear(caller: ProtocolClient, outcomes: dict[str, int]) -> None:
    """Count the operations that were answered."""
    caller.socket.poll(1)
    while caller.has_reply():
        reply = caller.receive()
        what = reply_code(reply)
        outcomes[what] = outcomes.get(what, 0) + (len(reply.results) or _TOGETHER)


def start_flood(
    cluster: Cluster, node: str, rate: float, seconds: float, reads: bool
) -> "subprocess.Popen[str]":
    given = (cluster.directory, node, cluster.client_ports[node], rate, seconds, int(reads))
    command = [sys.executable, "-m", "benchmarks.scenarios.flood", "--flood", *map(str, given)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


# -- the modest client ---------------------------------------------------------------------------
async def gentle(client: AsyncClient, seconds: float, reads: bool) -> tuple[list[float], int]:
    """Return the client's waits in ms, sorted, and how often it was refused."""
    waits = []
    refused = 0
    end = time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        try:
            await (client.get(b"gentle") if reads else client.put(b"gentle", _VALUE))
        except RequestError:
            refused += 1
        waits.append((time.perf_counter() - began) * 1_000)
        await asyncio.sleep(_PAUSE_S)
    return sorted(waits), refused


async def elections(cluster: Cluster) -> int:
    """Return the number of elections since the start."""
    count = 0
    for name in cluster.names:
        async with cluster.async_client(name) as client:
            counters = (await client.status(0))["consensus"]["counters"]
            count += counters.get("elections", 0)
    return count


def show(who: str, waits: list[float], refused: int) -> float:
    p50 = waits[len(waits) // 2]
    p99 = waits[len(waits) * 99 // 100]
    print(
        f"{who:<8} {len(waits)} requests, {refused} refused; p50 {p50:.2f} ms, "
        f"p99 {p99:.2f} ms, longest {waits[-1]:.2f} ms"
    )
    return p99


async def measure(cluster: Cluster, seconds: float, times: float, reads: bool) -> None:
    node = cluster.leader()
    async with cluster.async_client(node) as client:
        rate, _waits = await load(client, 256, 3.0)
        print(f"the cluster does {rate:,.0f} puts/s for one client with 256 pending")
    async with cluster.async_client(node) as client:
        await gentle(client, 1.0, reads)
        before = await elections(cluster)
        alone = show("alone", *await gentle(client, seconds, reads))
        process = start_flood(cluster, node, rate * times, seconds + 3, reads)
        await asyncio.sleep(2.0)
        beside = show("beside", *await gentle(client, seconds, reads))
        words, _none = await asyncio.to_thread(process.communicate)
    print(f"the flood, at {rate * times:,.0f} requests/s: {json.loads(words)}")
    stood = await elections(cluster) - before
    print(f"p99 beside / alone: {beside / alone:.1f}; elections: {stood}")


def main() -> None:
    if sys.argv[1:2] == ["--flood"]:
        directory, node, port, rate, seconds, reads = sys.argv[2:]
        flood(Path(directory), node, int(port), float(rate), float(seconds), reads == "1")
        return
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--times", type=float, default=10.0)
    parser.add_argument("--reads", action="store_true")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="dkv-bar-") as directory,
        Cluster(Path(directory)) as cluster,
    ):
        cluster.start()
        cluster.wait_serving()
        asyncio.run(measure(cluster, given.seconds, given.times, given.reads))
        cluster.stop()


if __name__ == "__main__":
    main()

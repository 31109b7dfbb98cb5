"""`make bench-tail`: measure stalls under steady load, and how large puts delay small puts.

    python -m benchmarks.tail [--seconds 300] [--beside-seconds 30]

The steady load keeps 64 puts in flight and reports the maximum latency and the longest gap between
acknowledgements. Then 16 small puts are kept in flight, first alone and then mixed with a 1 MiB put
every 100 ms. The client's own pauses are reported too, so that they are not blamed on dkv.
"""

import argparse
import asyncio
import gc
import sys
import time
from array import array
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.workloads import KEY_COUNT, VALUE, Workload, key, percentile, scatter
from benchmarks.systems.dkv import Dkv, Load
from dkv._errors import DkvError, RequestError
from dkv.client import AsyncClient

_CONNECTIONS = 8
_STEADY_OUTSTANDING = 64
_SMALL_OUTSTANDING = 16
_LARGE_VALUE = bytes(2**20)
_LARGE_PUT_INTERVAL_S = 0.1
_LARGE_KEYS = 16
_PAUSE_PROBE_INTERVAL_S = 0.01
_COLUMNS = (
    "per_second",
    "p50_ms",
    "p99_ms",
    "p999_ms",
    "max_ms",
    "longest_gap_ms",
    "client_pause_ms",
    "errors",
)
Metrics = dict[str, Any]


class LatencyRecorder:
    """Records latencies, the longest gap between acknowledgements, and the longest client pause."""

    def __init__(self, start_s: float) -> None:
        self.start_s = start_s
        self._last_s = start_s
        self.latencies_ms = array("d")
        self.ack_times_s = array("d")
        self.gap_ms = 0.0
        self.gap_at_s = 0.0
        self.pause_ms = 0.0
        self.errors = 0

    def record_ack(self, sent_s: float, now_s: float) -> None:
        self.record_gap(now_s)
        self._last_s = now_s
        self.latencies_ms.append((now_s - sent_s) * 1000)
        self.ack_times_s.append(now_s - self.start_s)

    def record_pause(self, late_s: float) -> None:
        self.pause_ms = max(self.pause_ms, late_s * 1000)

    def record_gap(self, now_s: float) -> None:
        """Count the time since the last acknowledgement as a gap."""
        gap_ms = (now_s - self._last_s) * 1000
        if gap_ms > self.gap_ms:
            self.gap_ms = gap_ms
            self.gap_at_s = self._last_s - self.start_s

    def summarize(self, seconds: float) -> Metrics:
        """Return the metrics. Raise RunFailedError if no put was acknowledged."""
        if not self.latencies_ms:
            raise RunFailedError(f"no request succeeded in {seconds:.0f} s ({self.errors} errors)")
        ordered = sorted(self.latencies_ms)
        fractions = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1.0}
        return {
            "per_second": round(len(ordered) / seconds, 1),
            **{
                name: round(percentile(ordered, fraction), 3)
                for name, fraction in fractions.items()
            },
            "longest_gap_ms": round(self.gap_ms, 3),
            "longest_gap_at_s": round(self.gap_at_s, 1),
            "client_pause_ms": round(self.pause_ms, 3),
            "errors": self.errors,
        }

    def by_second(self) -> list[tuple[int, float]]:
        """Return the acknowledgement count and the maximum latency in ms for each second."""
        buckets: dict[int, tuple[int, float]] = {}
        for ack_time_s, latency_ms in zip(self.ack_times_s, self.latencies_ms, strict=True):
            count, longest = buckets.get(int(ack_time_s), (0, 0.0))
            buckets[int(ack_time_s)] = (count + 1, max(longest, latency_ms))
        return [buckets.get(s, (0, 0.0)) for s in range(max(buckets, default=-1) + 1)]


async def send_small_puts(
    clients: list[AsyncClient], outstanding: int, recorder: LatencyRecorder, end_s: float
) -> None:
    """Put in a closed loop until `end_s`."""
    sequence = 0

    async def worker(client: AsyncClient) -> None:
        nonlocal sequence
        while (sent_s := time.perf_counter()) < end_s:
            sequence += 1
            try:
                await client.put(key(scatter(sequence)), VALUE)
            except RequestError:
                recorder.errors += 1
                continue
            recorder.record_ack(sent_s, time.perf_counter())

    await asyncio.gather(*[worker(clients[i % len(clients)]) for i in range(outstanding)])


async def send_large_puts(client: AsyncClient, recorder: LatencyRecorder, end_s: float) -> None:
    """Put a large value every 100 ms without waiting for the previous response."""
    in_flight: set[asyncio.Task[None]] = set()

    async def put(number: int) -> None:
        sent_s = time.perf_counter()
        try:
            await client.put(b"large/%d" % (number % _LARGE_KEYS), _LARGE_VALUE)
        except RequestError:
            recorder.errors += 1
            return
        recorder.record_ack(sent_s, time.perf_counter())

    number = 0
    due_s = time.perf_counter()
    while due_s < end_s:
        task = asyncio.create_task(put(number))
        in_flight.add(task)
        task.add_done_callback(in_flight.discard)
        number += 1
        due_s += _LARGE_PUT_INTERVAL_S
        await asyncio.sleep(max(due_s - time.perf_counter(), 0))
    await asyncio.gather(*in_flight)


async def detect_client_pauses(recorder: LatencyRecorder, end_s: float) -> None:
    """Measure how late timers fire, which reveals pauses of the client or the machine."""
    while (now_s := time.perf_counter()) < end_s:
        await asyncio.sleep(_PAUSE_PROBE_INTERVAL_S)
        recorder.record_pause(time.perf_counter() - now_s - _PAUSE_PROBE_INTERVAL_S)


async def run_load(
    nodes: Dkv, outstanding: int, seconds: float, large: bool
) -> tuple[LatencyRecorder, LatencyRecorder]:
    """Run the load and return the recorders of the small puts and of the large puts."""
    async with nodes.connect_clients(_CONNECTIONS + 1) as (large_client, *clients):
        gc.collect()
        gc.freeze()  # Keeps garbage collections short during the run.
        start_s = time.perf_counter()
        end_s = start_s + seconds
        small_recorder = LatencyRecorder(start_s)
        large_recorder = LatencyRecorder(start_s)
        loads = [
            send_small_puts(clients, outstanding, small_recorder, end_s),
            detect_client_pauses(small_recorder, end_s),
        ]
        if large:
            loads.append(send_large_puts(large_client, large_recorder, end_s))
        await asyncio.gather(*loads)
        small_recorder.record_gap(time.perf_counter())
        gc.unfreeze()
    return small_recorder, large_recorder


def measure(nodes: Dkv, seconds: float, mixed_s: float) -> dict[str, Any]:
    steady, _ = asyncio.run(run_load(nodes, _STEADY_OUTSTANDING, seconds, large=False))
    report: dict[str, Any] = {
        "steady": steady.summarize(seconds),
        "steady_by_second": steady.by_second(),
    }
    alone, _ = asyncio.run(run_load(nodes, _SMALL_OUTSTANDING, mixed_s, large=False))
    small_recorder, large = asyncio.run(run_load(nodes, _SMALL_OUTSTANDING, mixed_s, large=True))
    return report | {
        "small_alone": alone.summarize(mixed_s),
        "small_beside": small_recorder.summarize(mixed_s),
        "large": large.summarize(mixed_s),
    }


def format_report(report: dict[str, Any]) -> str:
    loads = ("steady", "small_alone", "small_beside", "large")
    rows = [["load", *_COLUMNS]]
    rows += [[load, *(f"{report[load][name]:,.2f}" for name in _COLUMNS)] for load in loads]
    steady = report["steady"]
    alone = report["small_alone"]
    mixed = report["small_beside"]
    return (
        f"{results.format_table(rows)}\n"
        f"longest stall {steady['longest_gap_ms']:.0f} ms, {steady['longest_gap_at_s']:.0f} s from "
        f"the start; max latency {steady['max_ms']:.0f} ms\n"
        f"p99 of small puts: {alone['p99_ms']:.1f} ms alone, {mixed['p99_ms']:.1f} ms "
        "alongside large puts"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tail")
    parser.add_argument("--seconds", type=float, default=300.0)
    parser.add_argument("--beside-seconds", type=float, default=30.0)
    parser.add_argument("--out", type=Path, default=machine.ROOT / "build" / "bench-tail.json")
    args = parser.parse_args()
    if args.seconds < 1 or args.beside_seconds < 1:
        parser.error("--seconds and --beside-seconds must be at least 1")
    try:
        with ExitStack() as stack:
            directory = cleanup.create_scratch_directory(stack)
            report: dict[str, Any] = {
                "kind": "tail",
                "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                "commit": machine.commit(),
                "machine": machine.describe(directory),
                "settings": {"seconds": args.seconds, "beside_seconds": args.beside_seconds},
            }
            nodes = Dkv(directory / "dkv")
            stack.callback(nodes.close)
            nodes.boot()
            nodes.fill(Load(Workload("put", _STEADY_OUTSTANDING), keys=KEY_COUNT))
            report |= measure(nodes, args.seconds, args.beside_seconds)
    except (SetupError, StartupError, RunFailedError, DkvError) as error:
        sys.exit(f"benchmark failed: {error}")
    machine.save(args.out, report)
    print(format_report(report))


if __name__ == "__main__":
    cleanup.run(main)

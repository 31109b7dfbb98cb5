"""h2load as a client of etcd: its command line, and its output.

A process of h2load always sends the same body, so different keys need several processes. It counts
every answer of gRPC as a success, so the bytes of the answers are checked.
"""

import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.closed_loop import Broken
from benchmarks.harness.workloads import KEYS, Measured, Work, measured
from benchmarks.systems import http2

_WARMUP_S = 1
_PROCESSES_MAX = 8  # also the number of keys
_PATIENCE_S = 60


class Summary(NamedTuple):
    """`data_bytes` include the warm-up."""

    succeeded: int
    failed: int
    data_bytes: int


class Unreadable(ValueError):
    """h2load printed something unknown."""


def is_here() -> bool:
    return shutil.which("h2load") is not None


def read_summary(text: str) -> Summary:
    """Parse the summary that h2load prints at its end. Unreadable: another version's words, or
    none."""
    requests = re.search(
        r"^requests: .* (\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", text, re.M
    )
    statuses = re.search(r"^status codes: (\d+) 2xx", text, re.M)
    traffic = re.search(r"^traffic: .* \((\d+)\) data$", text, re.M)
    if requests is None or statuses is None or traffic is None:
        raise Unreadable(f"not a summary of h2load: {text[-200:]!r}")
    succeeded, *bad = map(int, requests.groups())
    other = succeeded - int(statuses[1])  # answered with another status than 200
    return Summary(succeeded - other, sum(bad) + other, int(traffic[1]))


def read_waits(lines: str) -> list[float]:
    """Return the waits (s) in a log file. Each line has start time, HTTP status and duration
    (us)."""
    waits = []
    for line in lines.splitlines():
        try:
            _began, status, took = line.split("\t")
            if status == "200":
                waits.append(int(took) / 1e6)
        except ValueError as error:
            raise Unreadable(f"not a line of h2load's log: {line!r}") from error
    return waits


def check_answers(summary: Summary, work: Work) -> None:
    """Check the size of the answers, whatever their HTTP status. Broken: they are too short."""
    least = summary.succeeded * http2.answer_bytes_min(work)
    if summary.data_bytes < least:
        raise Broken(
            f"h2load: {summary.succeeded} answers to {work.name} had {summary.data_bytes} bytes, "
            f"fewer than the {least} of as many successes: etcd refused some"
        )


def split(outstanding: int) -> tuple[int, int]:
    """Return the number of processes, and of streams per process."""
    processes = min(outstanding, _PROCESSES_MAX)
    return processes, outstanding // processes


def run(work: Work, port: int, seconds: float, directory: Path) -> Measured:
    """Run h2load, which counts whole seconds: `seconds` is rounded up. Broken: it or etcd
    failed."""
    whole_s = max(int(-(-seconds // 1)), 1)
    processes, streams = split(work.outstanding)
    started = []
    logs = []
    for place in range(processes):
        data = directory / f"h2load-{place}.data"
        log = directory / f"h2load-{place}.log"
        data.write_bytes(http2.message(work, place * (KEYS // processes)))
        log.unlink(missing_ok=True)
        logs.append(log)
        argv = _argv(work, port, whole_s, streams, data, log)
        started.append(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
    try:
        printed = [p.communicate(timeout=whole_s + _PATIENCE_S)[0] for p in started]
    except subprocess.TimeoutExpired as error:
        raise Broken(f"h2load has not ended {_PATIENCE_S} s after its time") from error
    finally:
        for process in started:
            process.kill()
            process.wait()
    summaries = [read_summary(text) for text in printed]
    waits = []
    for summary, log in zip(summaries, logs, strict=True):
        check_answers(summary, work)
        waits += read_waits(log.read_text())
        log.unlink()
    failed = sum(s.failed for s in summaries)
    answered = len(waits) * (whole_s + _WARMUP_S) // whole_s  # h2load does not count its warm-up
    return measured("h2load", waits, whole_s, failed, answered)


def _argv(work: Work, port: int, seconds: int, streams: int, data: Path, log: Path) -> list[str]:
    address = f"http://127.0.0.1:{port}{http2.path(work)}"
    time_and_warmup = ["-D", str(seconds), "--warm-up-time", str(_WARMUP_S)]
    headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
    lines = max(work.lines // _PROCESSES_MAX, 1)
    load = ["-c", str(lines), "-t", "1", "-m", str(streams // lines), "-d", str(data)]
    return ["h2load", *time_and_warmup, *load, *headers, f"--log-file={log}", address]

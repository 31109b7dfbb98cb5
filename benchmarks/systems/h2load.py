"""Runs h2load, an HTTP/2 load generator, against etcd's API and parses its output.

An h2load process always sends the same body, so each key needs its own process. h2load counts gRPC
errors as successes, so the size of the responses is checked instead.
"""

import math
import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.workloads import KEY_COUNT, RunResult, Workload, summarize_run
from benchmarks.systems import http2

_WARMUP_S = 1
_MAX_PROCESSES = 8  # This also limits the number of distinct keys.
_EXIT_TIMEOUT_S = 60


class Summary(NamedTuple):
    """The totals of one h2load process. Only `data_bytes` includes the warm-up."""

    succeeded: int
    failed: int
    data_bytes: int


class ParseError(ValueError):
    """The output of h2load has an unexpected format."""


def is_installed() -> bool:
    return shutil.which("h2load") is not None


def parse_summary(text: str) -> Summary:
    """Parse the summary that h2load prints when it exits, or raise ParseError."""
    requests = re.search(
        r"^requests: .* (\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", text, re.M
    )
    statuses = re.search(r"^status codes: \d+ 2xx, (\d+) 3xx", text, re.M)
    traffic = re.search(r"^traffic: .* \((\d+)\) data$", text, re.M)
    if requests is None or statuses is None or traffic is None:
        raise ParseError(f"cannot parse the h2load summary: {text[-200:]!r}")
    succeeded, *failures = map(int, requests.groups())
    # h2load counts redirects as successes. Its count of 2xx responses is of no use here, because it
    # includes responses of which only the headers had arrived when the time was up.
    redirects = int(statuses[1])
    return Summary(succeeded - redirects, sum(failures) + redirects, int(traffic[1]))


def parse_latencies(log: str) -> list[float]:
    """Return the latencies in seconds of the successful requests in an h2load log."""
    latencies = []
    for line in log.splitlines():
        try:
            _start, status, duration_us = line.split("\t")
            if status == "200":
                latencies.append(int(duration_us) / 1e6)
        except ValueError as error:
            raise ParseError(f"cannot parse h2load log line: {line!r}") from error
    return latencies


def check_response_sizes(summary: Summary, workload: Workload) -> None:
    """Raise RunFailedError if the responses are too short to have all been successful."""
    min_bytes = summary.succeeded * http2.min_response_bytes(workload)
    if summary.data_bytes < min_bytes:
        raise RunFailedError(
            f"h2load: {summary.succeeded} responses to {workload.name} had {summary.data_bytes} "
            f"bytes, expected at least {min_bytes}: some requests failed"
        )


def split_load(outstanding: int) -> tuple[int, int]:
    """Return the number of processes, and of streams per process."""
    processes = min(outstanding, _MAX_PROCESSES)
    return processes, outstanding // processes


def run(workload: Workload, port: int, seconds: float, directory: Path) -> RunResult:
    """Run h2load for `seconds`, rounded up to an integer, or raise RunFailedError."""
    duration_s = max(math.ceil(seconds), 1)
    processes, streams = split_load(workload.outstanding)
    children = []
    logs = []
    for index in range(processes):
        data = directory / f"h2load-{index}.data"
        log = directory / f"h2load-{index}.log"
        data.write_bytes(http2.encode_request(workload, index * (KEY_COUNT // processes)))
        log.unlink(missing_ok=True)
        logs.append(log)
        argv = _argv(workload, port, duration_s, streams, data, log)
        children.append(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
    try:
        outputs = [p.communicate(timeout=duration_s + _EXIT_TIMEOUT_S)[0] for p in children]
    except subprocess.TimeoutExpired as error:
        raise RunFailedError(f"h2load did not exit within {_EXIT_TIMEOUT_S} s") from error
    finally:
        for process in children:
            process.kill()
            process.wait()
    summaries = [parse_summary(text) for text in outputs]
    latencies = []
    for summary, log in zip(summaries, logs, strict=True):
        check_response_sizes(summary, workload)
        latencies += parse_latencies(log.read_text())
        log.unlink()
    failed = sum(s.failed for s in summaries)
    # h2load does not log the requests of its warm-up, so their number is extrapolated.
    responses = len(latencies) * (duration_s + _WARMUP_S) // duration_s
    return summarize_run("h2load", latencies, duration_s, failed, responses)


def _argv(
    workload: Workload, port: int, seconds: int, streams: int, data: Path, log: Path
) -> list[str]:
    address = f"http://127.0.0.1:{port}{http2.method_path(workload)}"
    time_and_warmup = ["-D", str(seconds), "--warm-up-time", str(_WARMUP_S)]
    headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
    connection_count = max(workload.connection_count // _MAX_PROCESSES, 1)
    load = [
        "-c",
        str(connection_count),
        "-t",
        "1",
        "-m",
        str(streams // connection_count),
        "-d",
        str(data),
    ]
    return ["h2load", *time_and_warmup, *load, *headers, f"--log-file={log}", address]

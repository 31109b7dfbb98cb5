"""The workloads, keys and value used for all systems, and the result of a run."""

import math
from collections.abc import Iterable
from typing import NamedTuple

KEY_COUNT = 10_000
LIST_PAGE_KEYS = 500
VALUE = b"dkv bench value " * 16
VALUE_BYTES = len(VALUE)
_CONNECTIONS = 8


class Workload(NamedTuple):
    """A closed-loop workload: each response triggers the next request.

    Attributes:
        operation: "put" or "get". With etcd's API, also Kubernetes' "update" or "list".
        outstanding: The number of requests in flight.
        pipelined: Whether operations that are ready at the same time share a message.
        connections: The number of connections, or 0 to derive it from `outstanding`.
    """

    operation: str
    outstanding: int
    pipelined: bool = False
    connections: int = 0

    @property
    def name(self) -> str:
        """The name in reports and on the command line, such as "put@64"."""
        parts = [f"{self.operation}@{self.outstanding}"]
        if self.pipelined:
            parts.append("pipelined")
        if self.connections:
            parts.append(f"c{self.connections}")
        return "/".join(parts)

    @property
    def description(self) -> str:
        """What the name does not say, for the table."""
        if self.operation == "list":
            return f"{KEY_COUNT:,} keys in pages of {LIST_PAGE_KEYS}"
        if self.outstanding == 1:
            return "one at a time"
        return f"{self.outstanding} in flight on {self.connection_count} connections"

    @property
    def connection_count(self) -> int:
        """The number of connections."""
        return self.connections or (1 if self.outstanding < _CONNECTIONS else _CONNECTIONS)


KUBERNETES_WORKLOADS = (Workload("update", 1), Workload("update", 64), Workload("list", 1))
WORKLOADS = (
    Workload("put", 1),
    Workload("get", 1),
    Workload("put", 64),
    Workload("get", 64),
    *KUBERNETES_WORKLOADS,
)


def warmup_s(seconds: float) -> float:
    """Return the warm-up time for a measurement that lasts `seconds`."""
    return min(seconds / 4, 1.0)


class RunResult(NamedTuple):
    """The throughput and latency of one run.

    `latencies_ms` is sorted, and covers the successful operations in the measured period, whereas
    `responses` counts all responses, including those during the warm-up.
    """

    latencies_ms: list[float]
    seconds: float
    errors: int
    responses: int

    @property
    def operations(self) -> int:
        return len(self.latencies_ms)

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds


def summarize_run(
    client: str, latencies_s: Iterable[float], seconds: float, errors: int, responses: int
) -> RunResult:
    """Compute a run's result from its latencies. Raise ValueError if there are none."""
    latencies_ms = sorted(latency * 1000 for latency in latencies_s)
    if not latencies_ms:
        raise ValueError(f"{client}: no request succeeded in {seconds:.1f} s ({errors} errors)")
    return RunResult(latencies_ms, seconds, errors, responses)


def percentile(ordered: list[float], fraction: float) -> float:
    """Return the nearest-rank percentile of sorted values. `fraction` is between 0 and 1."""
    return ordered[max(math.ceil(fraction * len(ordered)) - 1, 0)]


def key(number: int) -> bytes:
    """Return a key of 16 bytes."""
    return b"bench/%010d" % number


def scatter(sequence: int, keys: int = KEY_COUNT) -> int:
    """Map a sequence number to a key number. The prime stride visits all keys out of order."""
    return sequence * 7919 % keys

"""Counts the etcd port's calls, for the `grpc_server_*` metrics.

The port also reports these counts to its node, which serves them at --metrics-address. The node
imports this module, so it must not depend on the gRPC libraries.
"""

from collections.abc import Iterator

import msgspec

from dkv._limits import SECOND
from dkv_actors.core.counters import Histogram

# Starts each line of a report, to distinguish it from the port's log output.
REPORT_PREFIX = b"\x1e"


class MethodStats(msgspec.Struct, array_like=True):
    """The calls of one method since the port started.

    Attributes:
        grpc_path: The method's path, such as "/etcdserverpb.KV/Put".
        grpc_type: "unary", "server_stream" or "bidi_stream".
        started: The number of calls that have started.
        handled: The number of finished calls, by gRPC status code.
        duration_counts: The `Histogram.counts` of the finished calls' durations.
        duration_sum_us: The sum of these durations.
        oversized: The number of calls that failed because their response could not fit in memory.
    """

    grpc_path: str
    grpc_type: str
    started: int = 0
    handled: dict[int, int] = msgspec.field(default_factory=lambda: {0: 0})
    duration_counts: list[int] = msgspec.field(default_factory=lambda: Histogram().counts)
    duration_sum_us: int = 0
    oversized: int = 0

    def finish(self, code: int, duration_s: float) -> None:
        """Record that a call has ended with a gRPC status code."""
        self.handled[code] = self.handled.get(code, 0) + 1
        duration_us = int(duration_s * SECOND)
        self.duration_counts[duration_us.bit_length()] += 1
        self.duration_sum_us += duration_us


class CallStats:
    """The statistics of a fixed set of methods, so clients cannot create new metric labels.

    Args:
        methods: Empty statistics, by method name.
    """

    def __init__(self, methods: dict[str, MethodStats]) -> None:
        self._methods = methods
        self._reported_lines: dict[str, bytes] = {}

    def __iter__(self) -> Iterator[MethodStats]:
        """Iterate over the methods that have been called."""
        return (stats for stats in self._methods.values() if stats.started)

    def start(self, method_name: str) -> MethodStats:
        """Count a new call. The caller must call `finish` on the result."""
        stats = self._methods[method_name]
        stats.started += 1
        return stats

    def take_report(self) -> bytes:
        """Return a line for each method whose statistics have changed since the last report."""
        report = b""
        for stats in self:
            line = REPORT_PREFIX + msgspec.json.encode(stats) + b"\n"
            if line != self._reported_lines.get(stats.grpc_path):
                self._reported_lines[stats.grpc_path] = line
                report += line
        return report

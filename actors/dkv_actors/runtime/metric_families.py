"""Building blocks for the Prometheus metrics of a node and of its etcd port."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from prometheus_client import Metric, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

from dkv._limits import SECOND

# Bucket n of a `Histogram` ends at 2**n µs. The exported buckets range from 64 µs to 34 s.
_FIRST_BUCKET = 6
_LAST_BUCKET = 25
# File descriptors are limited per process. A sum of CPU times would fall when the port restarts,
# which Prometheus would misread as a reset of the counter.
_SUMMED_PROCESS_METRICS = (
    "process_resident_memory_bytes",
    "process_virtual_memory_bytes",
)


class MetricDescription(NamedTuple):
    """The definition of a metric, from which the reference documentation is also generated.

    Attributes:
        name: The metric's name, which ends in its unit.
        kind: "counter", "gauge" or "histogram".
        help: The description.
        labels: The names of the metric's labels.
    """

    name: str
    kind: str
    help: str
    labels: tuple[str, ...] = ()


class Buckets(NamedTuple):
    """A histogram in Prometheus' form.

    Attributes:
        cumulative_counts: Each upper bound in seconds, with the number of durations below it.
        sum_s: The sum of all durations.
    """

    cumulative_counts: list[tuple[str, int]]
    sum_s: float


def create_family(description: MetricDescription) -> Any:
    """Return an empty metric family of the described kind."""
    kinds = {
        "counter": CounterMetricFamily,
        "gauge": GaugeMetricFamily,
        "histogram": HistogramMetricFamily,
    }
    return kinds[description.kind](description.name, description.help, labels=description.labels)


def to_buckets(counts: Sequence[int], sum_us: int) -> Buckets:
    """Convert the fields of a `Histogram`. Empty buckets at the end of `counts` may be missing."""
    counts = list(counts)  # Another thread may be recording durations.
    finite_buckets = [
        (repr((1 << bits) / SECOND), sum(counts[: bits + 1]))
        for bits in range(_FIRST_BUCKET, _LAST_BUCKET + 1)
    ]
    return Buckets([*finite_buckets, ("+Inf", sum(counts))], sum_us / SECOND)


class NodeProcessCollector(Collector):
    """The standard `process_*` metrics of a node, whose memory includes that of its etcd port.

    Args:
        node_pid: The ID of the node's process.
        port_pid: Returns the ID of the etcd port's process, or None if it is not running.
    """

    def __init__(self, node_pid: int, port_pid: Callable[[], int | None]) -> None:
        self._node_pid = node_pid
        self._port_pid = port_pid

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. There are none on a system without /proc."""
        port_pid = self._port_pid()
        port = _measure_process(port_pid) if port_pid else {}
        for name, family in _measure_process(self._node_pid).items():
            if name in _SUMMED_PROCESS_METRICS and name in port:
                total = family.samples[0].value + port[name].samples[0].value
                yield GaugeMetricFamily(name, family.documentation, total)
            else:
                yield family


def _measure_process(pid: int) -> dict[str, Metric]:
    collector = ProcessCollector(pid=lambda: pid, registry=None)
    return {family.name: family for family in collector.collect()}

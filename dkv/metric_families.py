"""Building blocks for the Prometheus metrics of a node and of its etcd port."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from dkv.limits import SECOND

# Bucket n of a `Histogram` ends at 2**n µs. The exported buckets range from 64 µs to 34 s.
_FIRST_BUCKET = 6
_LAST_BUCKET = 25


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

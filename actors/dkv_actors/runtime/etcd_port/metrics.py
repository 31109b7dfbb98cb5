"""A node's Prometheus metrics under etcd's names, for existing alerts and dashboards.

The etcd port and the node's --metrics-address both serve this table. A metric that dkv does not
measure is omitted: a constant would make an alert look as if it were working.

The two processes exchange their measurements. Forwarding a scrape would fail while the port hangs.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import asdict
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from dkv._protocol.status import NodeStatus
from dkv_actors.runtime.etcd_port.call_stats import MethodStats
from dkv_actors.runtime.etcd_port.version import cluster_version
from dkv_actors.runtime.metric_families import (
    Buckets,
    MetricDescription,
    create_family,
    to_buckets,
)

_METHOD_LABELS = ("grpc_service", "grpc_method", "grpc_type")
# The names of gRPC's status codes as grpc-go spells them, indexed by code.
_CODE_NAMES = (
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
)
# These methods wait for another client or hash a password, so they are slow by design. Their
# durations would trigger etcd's alert for slow requests on a healthy cluster.
_UNTIMED_METHODS = ("/Lock", "/Campaign", "/Authenticate", "/UserAdd", "/UserChangePassword")


class Measurements(NamedTuple):
    """The input of one scrape.

    Attributes:
        status: The result of the node's `status` operation.
        calls: The etcd port's call statistics.
        version: The etcd version that the port reports.
    """

    status: NodeStatus
    calls: Sequence[MethodStats]
    version: str


class _EtcdSample(NamedTuple):
    labels: list[str]
    value: float | Buckets


class EtcdMetric(NamedTuple):
    """A metric, and the function that computes its samples."""

    description: MetricDescription
    samples: Callable[[Measurements], Iterable[_EtcdSample]]


def _backend_quota(status: NodeStatus) -> int | None:
    # etcd's alerts compare this with the file's size, which includes history. --quota does not.
    state = status.state_machine
    if not state.quota_bytes:
        return None
    return state.db_size + max(state.quota_bytes - state.live_bytes, 0)


def _from_status(
    name: str, kind: str, help_text: str, read: Callable[[NodeStatus], float | Buckets | None]
) -> EtcdMetric:
    """Define a metric without labels. It is omitted if `read` returns None."""

    def samples(measurements: Measurements) -> list[_EtcdSample]:
        value = read(measurements.status)
        return [] if value is None else [_EtcdSample([], value)]

    return EtcdMetric(MetricDescription(name, kind, help_text), samples)


def _method_labels(stats: MethodStats) -> list[str]:
    service, method = stats.grpc_path.removeprefix("/").split("/")
    return [service, method, stats.grpc_type]


def _started_calls(measurements: Measurements) -> Iterator[_EtcdSample]:
    for stats in measurements.calls:
        yield _EtcdSample(_method_labels(stats), stats.started)


def _handled_calls(measurements: Measurements) -> Iterator[_EtcdSample]:
    for stats in measurements.calls:
        for code, count in stats.handled.items():
            yield _EtcdSample([*_method_labels(stats), _CODE_NAMES[code]], count)


def _call_durations(measurements: Measurements) -> Iterator[_EtcdSample]:
    for stats in measurements.calls:
        if stats.grpc_type == "unary" and not stats.grpc_path.endswith(_UNTIMED_METHODS):
            buckets = to_buckets(stats.duration_counts, stats.duration_sum_us)
            yield _EtcdSample(_method_labels(stats), buckets)


ETCD_METRICS = (
    EtcdMetric(
        MetricDescription(
            "etcd_server_version",
            "gauge",
            "Always 1. The label gives --etcd-version.",
            ("server_version",),
        ),
        lambda measurements: [_EtcdSample([measurements.version], 1)],
    ),
    EtcdMetric(
        MetricDescription(
            "etcd_cluster_version",
            "gauge",
            "Always 1. The label gives the major and minor parts of --etcd-version.",
            ("cluster_version",),
        ),
        lambda measurements: [_EtcdSample([cluster_version(measurements.version)], 1)],
    ),
    _from_status(
        "etcd_server_has_leader",
        "gauge",
        "Whether this node has a leader (1 or 0).",
        lambda status: status.consensus.leader != "",
    ),
    _from_status(
        "etcd_server_is_leader",
        "gauge",
        "Whether this node is the leader (1 or 0).",
        lambda status: status.consensus.role == "leader",
    ),
    _from_status(
        "etcd_server_is_learner",
        "gauge",
        "Whether this node is a learner (1 or 0).",
        lambda status: status.consensus.is_learner,
    ),
    _from_status(
        "etcd_server_leader_changes_seen_total",
        "counter",
        "Number of times this node has learned of a new leader.",
        lambda status: status.consensus.counters.get("leader_changes", 0),
    ),
    _from_status(
        "etcd_server_proposals_committed_total",
        "gauge",
        "Number of committed Raft log entries. One entry can hold many writes.",
        lambda status: status.consensus.commit_index,
    ),
    _from_status(
        "etcd_server_proposals_applied_total",
        "gauge",
        "Number of Raft log entries applied by this node.",
        lambda status: status.state_machine.applied_index,
    ),
    _from_status(
        "etcd_server_proposals_pending",
        "gauge",
        "Number of entries in this node's Raft log that are not known to be committed.",
        lambda status: max(status.consensus.last_index - status.consensus.commit_index, 0),
    ),
    _from_status(
        "etcd_server_proposals_failed_total",
        "counter",
        "Number of write attempts on this node that timed out or found no leader.",
        lambda status: status.gateway.failed_writes,
    ),
    _from_status(
        "etcd_server_quota_backend_bytes",
        "gauge",
        "Size of the database plus the unused part of --quota. Omitted if there is no quota, "
        "because alerts divide by it.",
        _backend_quota,
    ),
    _from_status(
        "etcd_mvcc_db_total_size_in_bytes",
        "gauge",
        "Size of the database (state.db), including free pages but not its write-ahead log.",
        lambda status: status.state_machine.db_size,
    ),
    _from_status(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "gauge",
        "Space in use in the database, including history.",
        lambda status: status.state_machine.db_size_in_use,
    ),
    _from_status(
        "etcd_debugging_mvcc_keys_total",
        "gauge",
        "Number of keys, including deleted keys that have not been compacted yet. The etcd port "
        "of a secured node omits it.",
        lambda status: status.state_machine.keys,
    ),
    _from_status(
        "etcd_debugging_mvcc_current_revision",
        "gauge",
        "Current revision of the key-value store on this node.",
        lambda status: status.state_machine.revision,
    ),
    _from_status(
        "etcd_debugging_mvcc_compact_revision",
        "gauge",
        "Oldest revision that can still be read after compaction.",
        lambda status: status.state_machine.compact_revision,
    ),
    _from_status(
        "etcd_disk_wal_fsync_duration_seconds",
        "histogram",
        "Latency of writes to the Raft log (log.db), including fsync.",
        lambda status: to_buckets(**asdict(status.node.log_sync_latency)),
    ),
    _from_status(
        "etcd_disk_backend_commit_duration_seconds",
        "histogram",
        "Latency of commits to the database (state.db), including fsync.",
        lambda status: to_buckets(**asdict(status.node.state_commit_latency)),
    ),
    EtcdMetric(
        MetricDescription(
            "grpc_server_started_total",
            "counter",
            "Number of gRPC and JSON calls started on the etcd port.",
            _METHOD_LABELS,
        ),
        _started_calls,
    ),
    EtcdMetric(
        MetricDescription(
            "grpc_server_handled_total",
            "counter",
            "Number of gRPC and JSON calls completed on the etcd port, by status code.",
            (*_METHOD_LABELS, "grpc_code"),
        ),
        _handled_calls,
    ),
    EtcdMetric(
        MetricDescription(
            "grpc_server_handling_seconds",
            "histogram",
            "Latency of unary calls, except those that wait for a lock or hash a password.",
            _METHOD_LABELS,
        ),
        _call_durations,
    ),
    EtcdMetric(
        MetricDescription(
            "dkv_etcd_oversized_responses_total",
            "counter",
            "Number of calls that failed because the response needed more than half of "
            "--etcd-memory-max. etcd has no such metric.",
        ),
        lambda measurements: [
            _EtcdSample([], sum(stats.oversized for stats in measurements.calls))
        ],
    ),
)


class EtcdCollector(Collector):
    """The Prometheus collector for `ETCD_METRICS`.

    Args:
        measure: Called once per scrape.
    """

    def __init__(self, measure: Callable[[], Measurements]) -> None:
        self._measure = measure

    def collect(self) -> Iterator[Metric]:
        """Yield a family for each metric that has samples."""
        measurements = self._measure()
        for metric in ETCD_METRICS:
            family = create_family(metric.description)
            for labels, value in metric.samples(measurements):
                if isinstance(value, Buckets):
                    family.add_metric(labels, value.cumulative_counts, value.sum_s)
                else:
                    family.add_metric(labels, value)
            if family.samples:
                yield family

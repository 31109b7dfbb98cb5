"""The dashboard's in-memory model of the cluster.

The pollers write to the model, and each browser's `Feed` reads from it at its own pace. A slow
browser therefore delays neither the pollers nor other browsers. Every collection here is bounded.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import quantiles

from dkv._protocol.results import TailResult
from dkv._protocol.status import CertificateInfo
from dkv._security.expiry import EXPIRY_WARNING_S
from dkv.client import NodeStatus
from dkv_actors.core.messages.address import ACTOR_NAMES
from dkv_services.admin.monitoring.health_rules import self_reported_problem
from dkv_services.admin.monitoring.rates import Rates
from dkv_services.admin.monitoring.settings_drift import describe_drift
from dkv_services.dashboard.leader_history import LeaderHistory
from dkv_services.dashboard.payloads import (
    AccessTables,
    CertificateExpiry,
    JobTables,
    LeaseTables,
    LogProgress,
    NodeSummary,
    PlotSample,
)
from dkv_services.dashboard.recent_log import RecentLog

MAX_SAMPLES = 300
_MAX_LATENCIES_PER_SAMPLE = 20_000


@dataclass(slots=True)
class NodeModel:
    """The last known state of one node.

    Attributes:
        address: The node's client address.
        name: The member name, or the address while the name is unknown.
        cluster_name: The cluster's initial token.
        is_up: Whether the node responds to requests.
        problem: Why the node is unreachable, or a problem that the node reports itself.
        problem_seen_by_leader: A problem that the leader reports about the node.
        certificate_error: Why the node rejects the dashboard's certificate, if it does.
        is_log_denied: Whether the certificate lacks permission to read the log.
        lag_entries: How far the node is behind the leader, or None if unknown.
        commands_per_s: The rate at which the node applies commands (client operations in the log).
        actor_utilization: The busy fraction of each of the node's actors, as in `ACTOR_NAMES`.
        settings: The options that should be equal on all members.
    """

    address: str
    name: str
    cluster_name: str = ""
    version: str = ""
    disk_free_bytes: int | None = None
    certificate: CertificateExpiry | None = None
    is_up: bool = False
    problem: str = ""
    problem_seen_by_leader: str = ""
    certificate_error: str = ""
    is_log_denied: bool = False
    role: str = ""
    term: int = 0
    leader: str = ""
    last_index: int = 0
    persisted_index: int = 0
    commit_index: int = 0
    applied_index: int = 0
    lag_entries: int | None = None
    commands_per_s: float = 0.0
    actor_utilization: list[float] = field(default_factory=lambda: [0.0] * len(ACTOR_NAMES))
    log_bytes: int | None = None
    state_bytes: int | None = None
    live_bytes: int = 0
    quota_bytes: int = 0
    lease_count: int = 0
    settings: dict[str, str] = field(default_factory=dict)

    @property
    def unapplied_entries(self) -> int:
        """The number of committed entries that the node has yet to apply."""
        return max(self.commit_index - self.applied_index, 0)

    def update_from_status(self, status: NodeStatus, rates: Rates, now_ms: int) -> None:
        """Store a status response and the load since the previous response."""
        consensus = status.consensus
        state_machine = status.state_machine
        process = status.node
        self.name = process.name
        self.settings = process.settings
        self.version = consensus.version
        self.certificate = _earliest_expiry(process.certificates, now_ms)
        self.cluster_name = process.cluster_name
        self.disk_free_bytes = process.disk_free_bytes
        self.problem = self_reported_problem(status)
        self.role = consensus.role
        self.term = consensus.term
        self.leader = consensus.leader
        self.last_index = consensus.last_index
        self.persisted_index = consensus.persisted_index
        self.commit_index = consensus.commit_index
        self.applied_index = state_machine.applied_index
        self.log_bytes = status.log.log_bytes
        self.live_bytes = state_machine.live_bytes
        self.quota_bytes = state_machine.quota_bytes
        self.state_bytes = state_machine.state_bytes
        self.lease_count = state_machine.leases
        self.actor_utilization = [actor["busy"] or 0.0 for actor in rates["actors"].values()]
        self.commands_per_s = rates["commands_per_s"] or 0.0

    def update_from_tail(self, page: TailResult) -> None:
        """Store the Raft state from a response to `tail`, which reads the latest log entries."""
        self.is_log_denied = False
        self.role = page.role
        self.term = page.term
        self.leader = page.leader
        self.last_index = page.last_index
        self.persisted_index = page.persisted_index
        self.commit_index = page.commit_index
        self.applied_index = page.applied_index

    def summarize(self, warnings: list[str]) -> NodeSummary:
        """Return the JSON representation for the frontend."""
        return {
            "name": self.name,
            "address": self.address,
            "version": self.version,
            "disk_free_bytes": self.disk_free_bytes,
            "certificate": self.certificate,
            "up": self.is_up,
            "denied": self.certificate_error,
            "is_log_denied": self.is_log_denied,
            "role": self.role,
            "term": self.term,
            "applied": self.applied_index,
            "lag_entries": self.lag_entries,
            "log_bytes": self.log_bytes,
            "live_bytes": self.live_bytes,
            "quota_bytes": self.quota_bytes,
            "state_bytes": self.state_bytes,
            "leases": self.lease_count,
            "actors": [round(fraction, 3) for fraction in self.actor_utilization],
            "problem": (self.problem_seen_by_leader or self.problem)
            if self.is_up
            else self.problem,
            "uncommitted": max(self.last_index - self.commit_index, 0),
            "unapplied": self.unapplied_entries,
            "warnings": warnings if self.is_up else [],
        }


class ClusterModel:
    """The state that all connected browsers share.

    Args:
        cluster_name: Overrides the name that the nodes report.

    Attributes:
        nodes: The nodes by client address.
        version: Incremented whenever a node changes.
        open_streams: The number of event streams, one per browser tab.
        jobs_streams: How many of them show the Work view.
        is_log_loaded: Whether `recent_log` has caught up with the cluster at least once.
        access: The cluster's access control rules, prepared for display.
        samples: The latest plot samples, oldest first.
        total_samples: The number of samples ever taken.
    """

    def __init__(self, cluster_name: str = "") -> None:
        self._configured_name = cluster_name
        self.nodes: dict[str, NodeModel] = {}
        self.recent_log = RecentLog()
        self.leader_history = LeaderHistory()
        self.version = 0
        self.open_streams = 0
        self.jobs_streams = 0
        self.jobs: JobTables = {}
        self.leases: LeaseTables = {}
        self.access: AccessTables = {}
        self.is_log_loaded = False
        self.samples: deque[PlotSample] = deque(maxlen=MAX_SAMPLES)
        self.total_samples = 0
        self._cluster_id = b""
        self._latencies_ms: deque[float] = deque(maxlen=_MAX_LATENCIES_PER_SAMPLE)

    @property
    def cluster_name(self) -> str:
        """The name to display, or "" if unknown. The last known name outlasts an outage."""
        live_first = sorted(self.nodes.values(), key=lambda node: not node.is_up)
        reported_names = (node.cluster_name for node in live_first if node.cluster_name)
        return self._configured_name or next(reported_names, "")

    @property
    def sorted_nodes(self) -> list[NodeModel]:
        """The nodes, sorted by name."""
        return sorted(self.nodes.values(), key=lambda node: (node.name, node.address))

    @property
    def log_source(self) -> NodeModel | None:
        """The node from which commands are read: the newest leader, or else any live node."""
        live_nodes = [node for node in self.sorted_nodes if node.is_up]
        if not live_nodes:
            return None
        leaders = [node for node in live_nodes if node.role == "leader"]
        return max(leaders, key=lambda node: node.term, default=live_nodes[0])

    @property
    def log_progress(self) -> dict[str, LogProgress]:
        """Each node's persisted and applied index, by node name."""
        return {
            node.name: LogProgress(node.persisted_index, node.applied_index)
            for node in self.nodes.values()
        }

    def summarize_nodes(self) -> list[NodeSummary]:
        """Return the nodes for the frontend, sorted by name."""
        nodes = self.sorted_nodes
        warnings = describe_drift({node.name: node.settings for node in nodes if node.is_up})
        return [node.summarize(warnings) for node in nodes]

    def mark_up(self, node: NodeModel, now_ms: int) -> None:
        """Record that a node responded. Call this after storing the response in `node`."""
        node.is_up = True
        node.certificate_error = ""
        self._on_node_changed(now_ms)

    def mark_down(self, node: NodeModel, reason: str, now_ms: int) -> None:
        """Record that a node did not respond."""
        node.is_up = False
        node.problem = reason
        node.certificate_error = ""
        node.commands_per_s = 0.0
        self._on_node_changed(now_ms)

    def mark_certificate_rejected(self, node: NodeModel, reason: str, now_ms: int) -> None:
        """Record that a node rejects the dashboard's certificate, for example as revoked."""
        self.mark_down(node, "", now_ms)
        node.certificate_error = reason

    def mark_log_denied(self, node: NodeModel) -> None:
        """Record that a node denies access to its log."""
        if not node.is_log_denied:
            node.is_log_denied = True
            # The dashboard must not keep serving data that its certificate may no longer read.
            self.recent_log.clear()
            self.version += 1

    def set_cluster_id(self, cluster_id: bytes) -> None:
        """Record the cluster id, and discard the log entries of a previous cluster."""
        if self._cluster_id not in (b"", cluster_id):
            self.recent_log.clear()
        self._cluster_id = cluster_id

    def record_leader_report(self, lags: dict[str, int | None], problems: dict[str, str]) -> None:
        """Store the leader's view of the members.

        Args:
            lags: The replication lag in entries by member name, or None if unknown.
            problems: The problem by member name. Empty for a healthy member.
        """
        for node in self.nodes.values():
            node.problem_seen_by_leader = problems.get(node.name, "")
            lag = lags.get(node.name)
            node.lag_entries = None if lag is None else lag + node.unapplied_entries
        self.version += 1

    def record_latency(self, latency_ms: float, command_count: int) -> None:
        """Record an entry's latency, weighted by the number of commands in the entry."""
        self._latencies_ms.extend([latency_ms] * command_count)

    def remove_node(self, address: str) -> None:
        """Remove a node that is no longer polled."""
        del self.nodes[address]
        self.version += 1

    def take_sample(self, now_s: int) -> None:
        """Append a plot sample. Call this once per second."""
        # Take the cluster's throughput from one node, normally the leader. The maximum over all
        # nodes would mislead, because a node that is catching up applies old commands very fast.
        source = self.log_source
        lags = [node.lag_entries for node in self.nodes.values() if node.lag_entries is not None]
        sample = PlotSample(
            time_s=now_s,
            commands_per_s=None if source is None else round(source.commands_per_s),
            p50_ms=_percentile(self._latencies_ms, 50),
            p99_ms=_percentile(self._latencies_ms, 99),
            max_lag_entries=max(lags, default=None),
        )
        self._latencies_ms.clear()
        self.samples.append(sample)
        self.total_samples += 1

    def _on_node_changed(self, now_ms: int) -> None:
        self.version += 1
        reports = [(node.term, node.leader) for node in self.nodes.values() if node.is_up]
        self.leader_history.update(reports, now_ms)


def _earliest_expiry(certificates: list[CertificateInfo], now_ms: int) -> CertificateExpiry | None:
    own = [cert for cert in certificates if not cert.is_client and cert.kind != "member"]
    if not own:
        return None
    first = min(own, key=lambda cert: cert.expires_at_ms)
    return {
        "name": first.description,
        "expires_at_ms": first.expires_at_ms,
        "expires_soon": first.expires_at_ms - now_ms <= EXPIRY_WARNING_S * 1_000,
    }


def _percentile(values: Sequence[float], percent: int) -> float | None:
    if len(values) < 2:
        return values[0] if values else None
    return round(quantiles(values, n=100, method="inclusive")[percent - 1], 2)

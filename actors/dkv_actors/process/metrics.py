"""The metrics of a node: their names, types and meanings, and how they become Prometheus' text.

This runs on a thread of its own and sends no letter to an actor. It reads their facts,
which may be a moment old. So a scrape costs the actors nothing, and works even while
one of them hangs, which is when it is needed most. File sizes and free space are read directly, and
left out while the disk does not respond. Metrics never contain keys or values.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from os import statvfs
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from dkv import __version__
from dkv.counters import Counters, Histogram
from dkv.health import PARTS
from dkv_actors.gateway.request_stats import RequestStats

# the buckets that are exported: 64 us to 34 s
_FIRST = 6
_LAST = 25
_STORAGE_TIMEOUT_S = 0.5
_MICRO = 1_000_000


class MetricDescription(NamedTuple):
    """A row of the table. A name ends in its unit. `labels` are the names of the metric's
    labels."""

    name: str
    kind: str
    help: str
    labels: tuple[str, ...] = ()


METRICS = tuple(
    MetricDescription(*row)
    for row in (
        ("dkv_build_info", "gauge", "Always 1: version and name of the node.", ("version", "node")),
        (
            "dkv_stalled",
            "gauge",
            "1 while a part of the node has made no progress for 3 s.",
            ("part",),
        ),
        # raft
        ("dkv_raft_term", "gauge", "Current term."),
        ("dkv_raft_is_leader", "gauge", "1 if this node leads."),
        ("dkv_raft_has_leader", "gauge", "1 if this node knows a leader."),
        ("dkv_raft_members", "gauge", "Members in the configuration in force here."),
        (
            "dkv_raft_differing_members",
            "gauge",
            "As leader: voters whose states differ while no majority agrees.",
        ),
        ("dkv_raft_last_index", "gauge", "Last entry of this node's log."),
        ("dkv_raft_saved_index", "gauge", "Last entry that is on this node's disk."),
        ("dkv_raft_commit_index", "gauge", "Last entry known here to be committed."),
        ("dkv_raft_pre_elections_total", "counter", "Pre-votes that this node started."),
        ("dkv_raft_elections_total", "counter", "Elections in which this node was a candidate."),
        ("dkv_raft_elections_won_total", "counter", "Elections that this node won."),
        ("dkv_raft_step_downs_total", "counter", "Times this node stopped being the leader."),
        ("dkv_raft_proposals_total", "counter", "Batches of commands its gateway proposed."),
        ("dkv_raft_proposed_commands_total", "counter", "Commands in these batches."),
        (
            "dkv_raft_append_seconds",
            "histogram",
            "As leader: from sending entries to a member until it has them on its disk.",
        ),
        (
            "dkv_raft_commit_seconds",
            "histogram",
            "As leader: from an entry's creation until a majority has it.",
        ),
        # actors
        ("dkv_actor_letters_total", "counter", "Letters that an actor has handled.", ("actor",)),
        ("dkv_actor_turns_total", "counter", "Turns it had.", ("actor",)),
        ("dkv_actor_busy_seconds_total", "counter", "Time in its turns.", ("actor",)),
        ("dkv_actor_turn_max_seconds", "gauge", "Its longest turn since the start.", ("actor",)),
        (
            "dkv_actor_events_total",
            "counter",
            "Whatever else an actor counts, by name: mostly what was dropped, and why.",
            ("actor", "event"),
        ),
        # storage
        ("dkv_log_sync_seconds", "histogram", "Transactions of log.db, each with a sync."),
        ("dkv_log_base_index", "gauge", "The log begins after this entry."),
        ("dkv_log_last_index", "gauge", "Last entry in log.db."),
        ("dkv_log_space_level", "gauge", "Room on its disk: 0 enough, 1 low, 2 critical."),
        ("dkv_state_commit_seconds", "histogram", "Transactions of state.db, each with a sync."),
        ("dkv_storage_file_bytes", "gauge", "Size of a file of the data directory.", ("file",)),
        ("dkv_storage_free_bytes", "gauge", "Free on the data directory's file system."),
        # state
        ("dkv_state_applied_index", "gauge", "Last entry in this node's state."),
        ("dkv_state_revision", "gauge", "Revision of this node's state."),
        ("dkv_state_compacted_revision", "gauge", "The oldest revision that can still be read."),
        ("dkv_state_keys", "gauge", "Keys in memory, deleted ones too until compaction."),
        ("dkv_state_sessions", "gauge", "Open sessions."),
        ("dkv_state_leases", "gauge", "Leases that exist."),
        ("dkv_state_watches", "gauge", "Polls of watches that wait at this node."),
        ("dkv_state_checking", "gauge", "1 while state.db is checked after a restart."),
        ("dkv_state_quota_reached", "gauge", "1 while puts are refused for the quota."),
        # clients
        ("dkv_gateway_requests_total", "counter", "Requests answered.", ("op", "outcome")),
        (
            "dkv_gateway_request_seconds",
            "histogram",
            "From a request's arrival until its answer, by the way it takes.",
            ("kind",),
        ),
        (
            "dkv_gateway_slow_requests_total",
            "counter",
            "Requests that took longer than --slow-request-ms.",
        ),
        ("dkv_gateway_in_flight_requests", "gauge", "Requests under way at this node."),
        ("dkv_gateway_in_flight_bytes", "gauge", "Bytes that these requests take."),
        ("dkv_connections_clients", "gauge", "Connections at the client port."),
        (
            "dkv_connections_clients_max",
            "gauge",
            "The most connections that the client port accepts.",
        ),
        (
            "dkv_connections_full",
            "gauge",
            "1 while clients are refused because there are too many.",
        ),
        ("dkv_connections_peers", "gauge", "Connections at the peer port."),
        (
            "dkv_etcd_restarts_total",
            "counter",
            "Times the process of the etcd port has ended by itself or was killed.",
        ),
        # security
        ("dkv_refusals_total", "counter", "Requests refused before they began.", ("reason",)),
        ("dkv_access_denied_total", "counter", "Refusals with the code denied."),
        ("dkv_access_grants", "gauge", "Grants of all names."),
        ("dkv_access_revocations", "gauge", "Records of revoked certificates."),
        (
            "dkv_admin_actions_total",
            "counter",
            "Changes of access or members, compactions and snapshots that admins have asked for.",
        ),
        (
            "dkv_handshakes_total",
            "counter",
            "Connections judged: port and ZAP status; those ended for unread data.",
            ("event",),
        ),
        (
            "dkv_certificate_end_timestamp_seconds",
            "gauge",
            "When a certificate ends (Unix time).",
            ("certificate",),
        ),
    )
)

# Where gauges come from: by source and metric, the name of a fact, or a function of all facts.
_GAUGES: dict[str, dict[str, str | Callable[[dict[str, Any]], int]]] = {
    "consensus": {
        "dkv_raft_term": "term",
        "dkv_raft_is_leader": lambda facts: facts["role"] == "leader",
        "dkv_raft_has_leader": lambda facts: facts["leader"] != "",
        "dkv_raft_members": lambda facts: len(facts["members"]),
        "dkv_raft_differing_members": lambda facts: len(facts.get("differing", ())),
        **{f"dkv_raft_{fact}_index": fact for fact in ("last", "saved", "commit")},
    },
    "log": {
        "dkv_log_base_index": "base",
        "dkv_log_last_index": "last",
        "dkv_log_space_level": "space_level",
    },
    "machine": {
        "dkv_state_applied_index": "applied",
        "dkv_state_compacted_revision": "compacted",
        **{f"dkv_state_{fact}": fact for fact in ("revision", "keys", "sessions", "leases")},
        **{f"dkv_state_{fact}": fact for fact in ("watches", "checking", "quota_reached")},
    },
    "gateway": {
        "dkv_gateway_in_flight_requests": "in_flight",
        "dkv_gateway_in_flight_bytes": "in_flight_bytes",
        **{f"dkv_access_{fact}": fact for fact in ("grants", "revocations")},
    },
    "connections": {
        f"dkv_connections_{fact}": fact for fact in ("clients", "clients_max", "full", "peers")
    },
}
# Counters that have a metric of their own: (actor, name).
_NAMED = {
    ("consensus", "pre_elections"): "dkv_raft_pre_elections_total",
    ("consensus", "elections"): "dkv_raft_elections_total",
    ("consensus", "elections_won"): "dkv_raft_elections_won_total",
    ("consensus", "step_downs"): "dkv_raft_step_downs_total",
    ("gateway", "batches"): "dkv_raft_proposals_total",
    ("gateway", "commands"): "dkv_raft_proposed_commands_total",
    ("gateway", "denied"): "dkv_access_denied_total",
    ("gateway", "admin_actions"): "dkv_admin_actions_total",
}
_OF_TURNS = ("turns", "letters", "busy_us", "turn_us_max")
_REFUSED = "refused_"  # prefix of the gateway's counters


class MetricSources(NamedTuple):
    """Where the numbers come from. The functions must be safe on any thread, and never wait."""

    node: str
    counters: Mapping[str, Counters]  # by actor
    status: Mapping[str, Callable[[], dict[str, Any]]]  # by actor, and of the "connections"
    histograms: Mapping[str, Callable[[], Histogram]]  # by metric
    requests: RequestStats
    handshakes: Counters
    certificate_expiries: Callable[[], dict[str, int]]
    directory: Path
    etcd_restarts: Callable[[], int] = int
    stalled: Callable[[], list[str]] = list


class Exposition(Collector):
    """The metrics of a node. `text` reads them anew at each call."""

    def __init__(self, sources: MetricSources) -> None:
        self._sources = sources
        self._storage_reader: Thread | None = None
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def text(self) -> bytes:
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        families = {meaning.name: _family(meaning) for meaning in METRICS}
        for name, labels, value in self._samples():
            families[name].add_metric(labels, value)
        for name, labels, histogram in self._histograms():
            families[name].add_metric(labels, *_buckets(histogram))
        yield from families.values()

    def _samples(self) -> Iterator[tuple[str, list[str], float]]:
        sources = self._sources
        yield "dkv_build_info", [__version__, sources.node], 1
        for source, read in sources.status.items():
            facts = read()
            for name, fact in _GAUGES[source].items():
                yield name, [], int(facts[fact]) if isinstance(fact, str) else int(fact(facts))
        for actor, counters in sources.counters.items():
            yield from _counts(actor, counters.as_dict())
        for (op, outcome), count in sources.requests.counts().items():
            yield "dkv_gateway_requests_total", [op, outcome], count
        yield "dkv_gateway_slow_requests_total", [], sources.requests.slow
        for event, count in sources.handshakes.as_dict().items():
            yield "dkv_handshakes_total", [event], count
        for certificate, end in sources.certificate_expiries().items():
            yield "dkv_certificate_end_timestamp_seconds", [certificate], end
        yield "dkv_etcd_restarts_total", [], sources.etcd_restarts()
        stalled = sources.stalled()
        for part in PARTS:
            yield "dkv_stalled", [part], part in stalled
        yield from self._storage_samples()

    def _storage_samples(self) -> list[tuple[str, list[str], float]]:
        """Ask the file system on another thread, because this one also serves the probes."""
        samples: list[tuple[str, list[str], float]] = []
        if self._storage_reader is None or not self._storage_reader.is_alive():
            unread = _storage(self._sources.directory)
            self._storage_reader = Thread(target=samples.extend, args=(unread,), daemon=True)
            self._storage_reader.start()
            self._storage_reader.join(_STORAGE_TIMEOUT_S)
        return samples.copy()

    def _histograms(self) -> Iterator[tuple[str, list[str], Histogram]]:
        for name, find in self._sources.histograms.items():
            yield name, [], find()
        for route, histogram in self._sources.requests.durations.items():
            yield "dkv_gateway_request_seconds", [route], histogram


def _family(meaning: MetricDescription) -> Any:
    kinds = {
        "counter": CounterMetricFamily,
        "gauge": GaugeMetricFamily,
        "histogram": HistogramMetricFamily,
    }
    return kinds[meaning.kind](meaning.name, meaning.help, labels=meaning.labels)


def _counts(actor: str, facts: Mapping[str, int]) -> Iterator[tuple[str, list[str], float]]:
    yield "dkv_actor_turns_total", [actor], facts.get("turns", 0)
    yield "dkv_actor_letters_total", [actor], facts.get("letters", 0)
    yield "dkv_actor_busy_seconds_total", [actor], facts.get("busy_us", 0) / _MICRO
    yield "dkv_actor_turn_max_seconds", [actor], facts.get("turn_us_max", 0) / _MICRO
    for (owner, counter), name in _NAMED.items():
        if owner == actor:
            yield name, [], facts.get(counter, 0)
    for event, count in facts.items():
        if event.startswith(_REFUSED) and actor == "gateway":
            yield "dkv_refusals_total", [event.removeprefix(_REFUSED)], count
        elif not (event in _OF_TURNS or (actor, event) in _NAMED):
            yield "dkv_actor_events_total", [actor, event], count


def _storage(directory: Path) -> Iterator[tuple[str, list[str], float]]:
    """File sizes and free space. Files that disappear meanwhile are left out."""
    for path in _files(directory):
        try:
            yield "dkv_storage_file_bytes", [path.name], path.stat().st_size
        except OSError:
            continue
    try:
        found = statvfs(directory)
    except OSError:
        return
    yield "dkv_storage_free_bytes", [], found.f_bavail * found.f_frsize


def _files(directory: Path) -> Iterable[Path]:
    """The files of log and state, with their WALs."""
    return sorted([*directory.glob("log.db*"), *directory.glob("state*.db*")])


def _buckets(histogram: Histogram) -> tuple[list[tuple[str, float]], float]:
    """Prometheus' cumulative buckets, and the sum in seconds."""
    counts = histogram.counts.copy()
    below = sum(counts[:_FIRST])
    buckets: list[tuple[str, float]] = []
    for bits in range(_FIRST, _LAST + 1):
        below += counts[bits]
        buckets.append((repr((1 << bits) / _MICRO), below))
    buckets.append(("+Inf", sum(counts)))
    return buckets, histogram.sum_us / _MICRO

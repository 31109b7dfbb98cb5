"""What the dashboard knows about the cluster, from the reports of all nodes.

Owns: the facts about each node, one sample per second for the plots, the recent log and the past
leaders. The model only counts its pages: each remembers its own position (`feed`), so that a slow
page cannot hold up the model or another page.

Everything here is bounded: the nodes by the members, the entries by the recent log, the samples by
their count.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import quantiles
from typing import Any

from dkv.dashboard.recent_log import RecentLog
from dkv.dashboard.terms import Terms
from dkv.messages.address import ACTOR_NAMES

SAMPLES_MAX = 300
_LATENCIES_MAX = 20_000


@dataclass(slots=True)
class NodeView:
    """One node, by its client address. `behind`, and the `role` of a learner, come from the leader;
    the rest comes from the node itself."""

    address: str
    name: str
    up: bool = False
    why: str = ""  # why it does not answer, or the problem that it reports itself
    seen: str = ""  # the problem that the leader reports
    denied: str = ""  # why it refuses this certificate altogether
    is_log_denied: bool = False  # it does not show its log to this certificate
    role: str = ""
    term: int = 0
    leader: str = ""
    last: int = 0
    saved: int = 0
    commit: int = 0
    applied: int = 0
    behind: int | None = None
    rate: float = 0.0  # commands applied per second
    actors: list[float] = field(default_factory=lambda: [0.0] * len(ACTOR_NAMES))  # how busy
    log_bytes: int | None = None
    state_bytes: int | None = None
    leases: int = 0

    @property
    def facts(self) -> dict[str, Any]:
        """What a page is told about the node."""
        return {
            "name": self.name,
            "address": self.address,
            "up": self.up,
            "denied": self.denied,
            "is_log_denied": self.is_log_denied,
            "role": self.role,
            "term": self.term,
            "applied": self.applied,
            "behind": self.behind,
            "log_bytes": self.log_bytes,
            "state_bytes": self.state_bytes,
            "leases": self.leases,
            "actors": [round(busy, 3) for busy in self.actors],
            "why": (self.seen or self.why) if self.up else self.why,
            "uncommitted": max(self.last - self.commit, 0),
            "unapplied": max(self.commit - self.applied, 0),
        }


class ClusterModel:
    """The nodes, the recent log, past leaders and samples. `version` grows with each change."""

    def __init__(self) -> None:
        self.nodes: dict[str, NodeView] = {}
        self.recent_log = RecentLog()
        self.terms = Terms()
        self.version = 0
        self._cluster = b""  # the id of the cluster whose entries `recent_log` has
        self.pages = 0  # that are open
        self.leases: dict[str, Any] = {}  # see `LeasePoller`
        self.access: dict[str, Any] = {}  # see `read_access`
        self.is_log_read = False  # up to its end, at least once
        self.samples: deque[list[Any]] = deque(maxlen=SAMPLES_MAX)
        self.sampled = 0  # how many there ever were
        self._latencies: deque[float] = deque(maxlen=_LATENCIES_MAX)

    @property
    def named(self) -> list[NodeView]:
        return sorted(self.nodes.values(), key=lambda n: (n.name, n.address))

    @property
    def log_source(self) -> NodeView | None:
        """The node that is asked for the content of the log: the leader, or else any node that
        answers."""
        up = [n for n in self.named if n.up]
        leaders = [n for n in up if n.role == "leader"]
        return max(leaders, key=lambda n: n.term, default=up[0] if up else None)

    @property
    def marks(self) -> dict[str, tuple[int, int]]:
        """The last entry that each node has saved, and the last that it has applied."""
        return {node.name: (node.saved, node.applied) for node in self.nodes.values()}

    # -- what nodes report -----------------------------------------------------------------------
    def silent(self, node: NodeView, why: str, now_ms: int) -> None:
        """The node did not answer."""
        node.up = False
        node.why = why
        node.denied = ""
        node.rate = 0.0
        self._changed(now_ms)

    def denied(self, node: NodeView, why: str, now_ms: int) -> None:
        """The node refuses this certificate, for example because it is revoked."""
        self.silent(node, "", now_ms)
        node.denied = why

    def log_denied(self, node: NodeView) -> None:
        """The node does not show its log to this certificate. Pages must not get from the dashboard
        what the cluster refuses now, so the entries that were read earlier are forgotten."""
        if not node.is_log_denied:
            node.is_log_denied = True
            self.recent_log.clear()
            self.version += 1

    def answered(self, node: NodeView, now_ms: int, **facts: Any) -> None:
        """The node answered: set these fields of its `NodeView`."""
        for name, value in facts.items():
            setattr(node, name, value)
        node.up = True
        node.denied = ""
        self._changed(now_ms)

    def identified(self, cluster: bytes) -> None:
        """A node has told its cluster's id for the first time, or another one than before."""
        if self._cluster not in (b"", cluster):
            self.recent_log.clear()
        self._cluster = cluster

    def surveyed(self, lags: dict[str, int | None], problems: dict[str, str]) -> None:
        """The leader reported, by member name, how many entries each lacks (None: not known), and
        its problem (empty: none)."""
        for node in self.nodes.values():
            node.seen = problems.get(node.name, "")
            lag = lags.get(node.name)
            node.behind = None if lag is None else lag + max(node.commit - node.applied, 0)
        self.version += 1

    def took(self, latency: float, commands: int) -> None:
        """An entry with so many commands took `latency` milliseconds."""
        self._latencies.extend([latency] * commands)

    def forget(self, address: str) -> None:
        del self.nodes[address]
        self.version += 1

    def _changed(self, now_ms: int) -> None:
        self.version += 1
        self.terms.update(((n.term, n.leader) for n in self.nodes.values() if n.up), now_ms)

    # -- time ------------------------------------------------------------------------------------
    def sample(self, now_s: int) -> None:
        """Called once a second. Adds [second, commands per second, median latency, p99 latency
        (both in ms), largest lag in entries]."""
        log_source = self.log_source  # not the busiest node, which may only be catching up
        rate = None if log_source is None else round(log_source.rate)
        lag = max((n.behind for n in self.nodes.values() if n.behind is not None), default=None)
        median, tail = _middle_and_tail(self._latencies)
        self._latencies.clear()
        self.samples.append([now_s, rate, median, tail, lag])
        self.sampled += 1


def _middle_and_tail(latencies: Iterable[float]) -> tuple[float | None, float | None]:
    found = sorted(latencies)
    if len(found) < 2:
        return (found[0], found[0]) if found else (None, None)
    cuts = quantiles(found, n=100, method="inclusive")
    return round(cuts[49], 2), round(cuts[98], 2)

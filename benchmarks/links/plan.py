"""What to measure and the results, as the benchmark and its sandboxes exchange them."""

import math

from msgspec import Struct

from dkv._limits import DEFAULT_VALUE_BYTES, MS
from dkv_actors.core.timing import Timing

# In this order, they can share a cluster.
WORKLOADS = ("large-put", "bulk-load", "replacement")


class Topology(Struct, frozen=True):
    """The size of a cluster, the rate at which each member can send, and their distance."""

    members: int
    rate_mbit: float
    round_trip_ms: float

    @property
    def names(self) -> list[str]:
        return [f"n{number}" for number in range(1, self.members + 1)]

    @property
    def followers(self) -> int:
        return self.members - 1

    @property
    def bytes_per_s(self) -> float:
        return self.rate_mbit * 1e6 / 8

    def __str__(self) -> str:
        return f"{self.members} members, {self.rate_mbit:g} Mbit/s, {self.round_trip_ms:g} ms"


class Timeouts(Struct, frozen=True):
    election_ms: int
    heartbeat_ms: int


def advised_timeouts(topology: Topology) -> Timeouts:
    """Return the timeouts that docs/operations/tuning.md advises, which both systems get."""
    largest_entry_ms = 1_000 * DEFAULT_VALUE_BYTES * topology.followers / topology.bytes_per_s
    minimum_ms = max(
        Timing().election_us_min / MS, 10 * topology.round_trip_ms, 1.25 * largest_entry_ms
    )
    election_ms = 100 * math.ceil(minimum_ms / 100)
    heartbeat_ms = max(Timing().heartbeat_us // MS, math.ceil(2 * topology.round_trip_ms))
    return Timeouts(election_ms, heartbeat_ms)


class Settings(Struct, frozen=True):
    """The sizes of the workloads. They follow the link, so that each takes about as long on all.

    Attributes:
        bulk_s: How long the leader's link needs to send the bulk load to all followers.
        state_s: How long it needs to send the state to one new member.
        write_share: The share of it that further writes take during a replacement.
        limit_s: After this long, a workload or its preparation counts as stuck.
    """

    bulk_s: float
    state_s: float
    write_share: float
    limit_s: float


class Trial(Struct, frozen=True):
    """The workloads to run on one cluster."""

    system: str
    topology: Topology
    workloads: list[str]
    settings: Settings


class LinkCheck(Struct, frozen=True):
    """What a link achieved just before the cluster started."""

    rate_mbit: float
    round_trip_ms: float


class Figures(Struct, frozen=True):
    """The measurements of one workload. If it got stuck, they cover the time until the limit.

    Attributes:
        duration_s: Until the last put was acknowledged, or the new member voted and served reads.
        longest_pause_s: The longest put of the second client, including its retries.
        new_terms: By how much the highest Raft term rose.
        sent_bytes: All IP packets between members, with headers, heartbeats and retransmissions.
        needed_bytes: The keys and values written, once for each follower. A replacement also needs
            those that were written before it, once.
        failed_puts: How often a client got an error, and repeated its put.
    """

    duration_s: float
    longest_pause_s: float
    new_terms: int
    sent_bytes: int
    needed_bytes: int
    failed_puts: int

    @property
    def sent_multiple(self) -> float:
        return self.sent_bytes / self.needed_bytes


class Result(Struct, frozen=True):
    """The outcome of one workload. The field names appear in the JSON report.

    Attributes:
        problem: "stuck" if the workload reached the time limit, "failed" if it could not be
            measured, and otherwise empty.
    """

    system: str
    topology: Topology
    workload: str
    timeouts: Timeouts
    link: LinkCheck | None = None
    figures: Figures | None = None
    problem: str = ""

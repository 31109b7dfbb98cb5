"""What "healthy" means. Probes, `dkvctl`, the dashboard and the leader all use these definitions.

A part of a node is *stalled* when a single step of its work, such as one sync, has been running for
`STALL_US`. A part that is busy but keeps finishing steps is never stalled, however long its queue.

    live                  The node responds, and no part in `VITAL_PARTS` is stalled.
    can serve a read      No part is stalled, and a linearizable read succeeds (`read_problem`).
    can persist a write   The member responds to heartbeats, no vital part is stalled, its disk
                          has enough space, and it has caught up (`MemberHealth.write_problem`).

The `*_problem` functions return a phrase to print after the node's name, such as "has a full
disk", or "" if there is no problem.

Queue lengths and replication lag are no substitute: both can be zero on a hung node, and high on a
busy one. Nor are there test writes, because an idle cluster should not write to its disks. A hung
disk is thus noticed only after `STALL_US`. `dkvctl` allows for that in its safety checks, but a
plain `member_remove` request does not.

A stalled node does not reject requests. If shared storage briefly stalled state.db on all nodes,
nobody could renew a lease.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple, Self

from dkv._protocol.status import MemberReport, NodeStatus

PROBE_KEY = b"health"  # Probes read this key, which need not exist.
PROBE_TIMEOUT_S = 2.0
PROBE_CACHE_S = 0.25  # Probes are unauthenticated, so results are cached to limit their cost.
MAX_LAG_ENTRIES = 1_000  # A healthy member lags by about 10 entries under load.

# The parts that can stall. Their names appear in metrics and in messages between nodes.
LOG = "log"  # The Raft log's files, named log.db and watermark, and the free-space check.
STATE = "state"  # The key-value database, state.db.
SNAPSHOT = "snapshot"  # Writing a snapshot that is being received from the leader.
LOG_OUTPUT = "output"  # Writing diagnostic log lines. Unrelated to the Raft log.
MAIN_THREAD = "main"  # Saves member addresses, reads certificate files and handles signals.
EVENT_LOOP = "loop"
ETCD_PORT = "etcd_port"  # The child process that serves the etcd API.
REPLICATION = "replication"  # observed by the leader: the member acknowledges no new entries

# A part is vital if the node needs a restart when that part stalls. The etcd API process is not
# vital, because the node restarts it. Causes are listed before effects: a hung sync can block the
# event loop, and a blocked log output blocks the main thread.
VITAL_PARTS = (LOG, STATE, SNAPSHOT, LOG_OUTPUT, MAIN_THREAD, EVENT_LOOP)
PARTS = (*VITAL_PARTS, ETCD_PORT)

_STALL_MESSAGES = {
    LOG: "is stalled on disk I/O while accessing the Raft log or checking free space; check the "
    "disk",
    STATE: "is stalled on disk I/O for the database (state.db); check the disk",
    SNAPSHOT: "is stalled on disk I/O for a snapshot file; check the disk",
    LOG_OUTPUT: "is blocked writing its log output; check the program or disk that receives it",
    MAIN_THREAD: "is stalled on disk I/O for its settings or certificate files; check the disk",
    EVENT_LOOP: "has an unresponsive event loop; check CPU load and disk latency",
    ETCD_PORT: "is not responding on its etcd port; check its log if this lasts more than 15s",
    REPLICATION: "has stopped acknowledging new log entries; check its disk and network",
}
_SPACE_LOW = 1


class ReadinessResult(NamedTuple):
    """The outcome of a probe.

    Attributes:
        number: The number of the probe.
        error: Why the read failed, "" if it succeeded, or None while it is in flight.
    """

    number: int
    error: str | None


def stall_problem(part: str) -> str:
    """Describe a stalled part. A newer node may name one that this version does not know."""
    return _STALL_MESSAGES.get(part, "is stalled; check its log") if part else ""


def space_problem(disk_pressure: int) -> str:
    """Describe a `DiskPressure` value."""
    if disk_pressure > _SPACE_LOW:
        return "has a full disk; free up space or enlarge the volume"
    return "is low on disk space; free up space or enlarge the volume" if disk_pressure else ""


def lag_problem(lag_entries: int) -> str:
    """Describe a node that lacks this many committed entries, if that is too many."""
    return f"is {lag_entries:,} entries behind" if lag_entries > MAX_LAG_ENTRIES else ""


def lacks_space(node_status: NodeStatus) -> bool:
    """Return whether a node has etcd's NOSPACE alarm, given its response to `status`."""
    return bool(node_status.state_machine.quota_reached or node_status.log.disk_pressure)


def liveness_problem(stalled: Collection[str]) -> str:
    """Return why a node with these stalled parts needs a restart, or ""."""
    return next((stall_problem(part) for part in VITAL_PARTS if part in stalled), "")


def read_problem(stalled: Collection[str], read_error: str = "") -> str:
    """Return why a node cannot serve a read, or "".

    A successful read is not enough. A node with a hung disk serves reads from memory until the
    next few writes arrive, and a load balancer should move its clients before that.

    Args:
        stalled: The node's stalled parts.
        read_error: Why a linearizable read on that node failed; "" if it succeeded.
    """
    if stalled:
        return stall_problem(next(iter(stalled)))
    return f"cannot serve a read: {read_error}" if read_error else ""


class MemberHealth(NamedTuple):
    """What the leader knows about a member's health. The defaults describe a healthy member.

    Attributes:
        alive: Whether it responds to heartbeats.
        stalled: Its first stalled vital part, `REPLICATION`, or "".
        disk_pressure: See `space_problem`.
        needs_snapshot: Whether it needs a snapshot before it can store entries.
        lag_entries: How many committed entries it lacks.
    """

    alive: bool = True
    stalled: str = ""
    disk_pressure: int = 0
    needs_snapshot: bool = False
    lag_entries: int = 0

    @classmethod
    def from_report(cls, member: MemberReport) -> Self:
        """Return the health of a member in the leader's member list."""
        return cls(
            alive=member.alive,
            stalled=member.stalled,
            disk_pressure=member.disk_pressure or 0,
            needs_snapshot=member.needs_snapshot,
            lag_entries=member.lag_entries or 0,
        )

    @property
    def write_problem(self) -> str:
        """Why the member cannot persist a write now, or ""."""
        if not self.alive:
            return "is unreachable"
        return (
            space_problem(self.disk_pressure)
            or stall_problem(self.stalled)
            or lag_problem(self.lag_entries)
            or ("is still receiving a snapshot" if self.needs_snapshot else "")
        )

    @property
    def can_persist(self) -> bool:
        """Whether the member counts towards the majority that a put needs."""
        return not self.write_problem

    @property
    def stores_entries(self) -> bool:
        """Whether the member can store deletes and membership changes, even if low on space."""
        return self.disk_pressure <= _SPACE_LOW and self._replace(disk_pressure=0).can_persist


def write_problems(members: Mapping[str, MemberHealth]) -> list[str]:
    """Return a message for each of these members that cannot persist a write."""
    return [
        f"{name} {member.write_problem}"
        for name, member in sorted(members.items())
        if not member.can_persist
    ]


def quorum_problem(before: Mapping[str, MemberHealth], after: Mapping[str, MemberHealth]) -> str:
    """Return why a membership change would stop writes, or "" if it is safe.

    A majority of the new voters must be able to persist a write. By that rule alone, a cluster
    whose disks are all nearly full could never move to members with larger disks. Adding a healthy
    voter or removing an unhealthy one is therefore also allowed if a majority can store the
    membership change itself, which a nearly full disk still can.

    Args:
        before: The voters before the change, by name.
        after: The voters after it.
    """
    quorum = len(after) // 2 + 1
    healthy = sum(member.can_persist for member in after.values())
    if healthy >= quorum:
        return ""
    adds_unhealthy = any(not after[name].can_persist for name in after.keys() - before.keys())
    removes_healthy = any(before[name].can_persist for name in before.keys() - after.keys())
    can_commit = sum(member.stores_entries for member in after.values()) >= quorum
    if can_commit and not adds_unhealthy and not removes_healthy:
        return ""
    return (
        f"only {healthy} of {len(after)} voters would be healthy, but quorum requires {quorum}: "
        + "; ".join(write_problems(after))
    )

"""Computes a node's resource usage from its status before and after a benchmark.

CPU time is split into two stages. "event_loop" is the thread that runs the event loop. "io" is the
rest of the process: ZeroMQ's threads, which encrypt frames, and the threads that write to disk.
"""

from typing import NamedTuple

from dkv._protocol.status import CpuTime, NodeStatus
from dkv_actors.core.messages.address import ACTOR_NAMES
from dkv_services.admin.monitoring.rates import counter_delta, ratio

STAGES = ("event_loop", "io")


class NodeCost(NamedTuple):
    """One node's resource usage. A ratio is None if its divisor is 0.

    Attributes:
        node: The node's name.
        role: The node's Raft role after the run.
        cpu_us_per_op: The CPU time by stage. The total is under "process".
        entries: The number of log entries written.
        commands_per_entry: The mean number of write operations batched into an applied entry.
        turns_per_entry: How often the event loop called each actor, per log entry.
        syncs_per_entry: The number of disk syncs per log entry.
        us_per_sync: The mean duration of a sync.
    """

    node: str
    role: str
    cpu_us_per_op: dict[str, float] | None
    entries: int
    commands_per_entry: float | None
    turns_per_entry: dict[str, float] | None
    syncs_per_entry: float | None
    us_per_sync: float | None


def compute_cost(
    before: NodeStatus | None, after: NodeStatus | None, operations: int
) -> NodeCost | None:
    """Return the cost, or None if a status is missing or the node was restarted in between."""
    if not before or not after or before.node.pid != after.node.pid:
        return None
    entries = counter_delta(before, after, "log", "entries")
    turns = {actor: counter_delta(before, after, actor, "turns") for actor in ACTOR_NAMES}
    turns_per_entry = None
    if entries:
        turns_per_entry = {actor: count / entries for actor, count in turns.items()}
    applied_entries = counter_delta(before, after, "state_machine", "entries")
    commands = counter_delta(before, after, "state_machine", "commands")
    syncs = after.log.syncs - before.log.syncs
    return NodeCost(
        node=after.node.name,
        role=after.consensus.role,
        cpu_us_per_op=_cpu_per_operation(before.node.cpu, after.node.cpu, operations),
        entries=entries,
        commands_per_entry=ratio(commands, applied_entries),
        turns_per_entry=turns_per_entry,
        syncs_per_entry=ratio(syncs, entries),
        us_per_sync=ratio(after.log.sync_us - before.log.sync_us, syncs),
    )


def _cpu_per_operation(before: CpuTime, after: CpuTime, operations: int) -> dict[str, float] | None:
    if not operations:
        return None
    process = (after.process_us - before.process_us) / operations
    loop = (after.event_loop_us - before.event_loop_us) / operations
    return {"process": process, "event_loop": loop, "io": process - loop}


def highest_revision(statuses: dict[str, NodeStatus]) -> int:
    """Return the highest revision that any node has applied."""
    return max((s.state_machine.revision for s in statuses.values()), default=0)

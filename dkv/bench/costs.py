"""CPU time per operation of each node, from its statuses before and after a run.

If one of the two statuses lacks a number, because the node is older or was restarted meanwhile,
the cost is None, never a guess.

There are two stages: the thread of the `event_loop`, and `io`. That is the rest of the process:
ZeroMQ's threads, where frames are encrypted, and those that write to the disk.
"""

from typing import NamedTuple

from dkv.messages.address import ACTOR_NAMES
from dkv.monitoring.rates import Status, counter_delta, ratio

STAGES = ("event_loop", "io")


class NodeCost(NamedTuple):
    """The cost of one node. `us`: CPU time (µs) per operation, by stage, and as `process` in
    all."""

    node: str
    role: str
    us: dict[str, float] | None
    entries: int | None  # log entries written during the run
    commands_per_entry: float | None  # of the entries applied
    turns_per_entry: dict[str, float] | None  # by actor
    syncs_per_entry: float | None
    us_per_sync: float | None


def compute_cost(before: Status | None, after: Status | None, operations: int) -> NodeCost | None:
    """Return the cost, or None if a status is missing or the node was restarted in between."""
    if not before or not after or before["node"]["pid"] != after["node"]["pid"]:
        return None
    entries = counter_delta(before, after, "log", "counters", "entries")
    turns = {
        actor: counter_delta(before, after, actor, "counters", "turns") for actor in ACTOR_NAMES
    }
    applied = counter_delta(before, after, "machine", "counters", "entries")
    return NodeCost(
        after["node"]["name"],
        after["consensus"]["role"],
        _cpu(before["node"].get("cpu"), after["node"].get("cpu"), operations),
        entries,
        ratio(counter_delta(before, after, "machine", "counters", "commands"), applied),
        {a: t / entries for a, t in turns.items() if t is not None} if entries else None,
        ratio(counter_delta(before, after, "log", "syncs"), entries),
        ratio(
            counter_delta(before, after, "log", "sync_us"),
            counter_delta(before, after, "log", "syncs"),
        ),
    )


def _cpu(
    before: dict[str, int] | None, after: dict[str, int] | None, operations: int
) -> dict[str, float] | None:
    if not before or not after or not operations or "event_loop_us" not in after:
        return None
    process, loop = (
        (after[us] - before[us]) / operations for us in ("process_us", "event_loop_us")
    )
    return {"process": process, "event_loop": loop, "io": process - loop}


def highest_revision(statuses: dict[str, Status]) -> int:
    """Return the highest revision that any node has applied."""
    return max((s["machine"]["revision"] for s in statuses.values()), default=0)

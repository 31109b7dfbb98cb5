"""Compute a node's load from the counters in two successive status responses."""

from itertools import zip_longest
from typing import NamedTuple, TypedDict

from dkv._protocol.status import NodeStatus, actor_counters
from dkv_actors.core.counters import percentile_us
from dkv_actors.core.messages.address import ACTOR_NAMES


class Sample(NamedTuple):
    """A node's status at one point in time.

    Attributes:
        at_s: When the status arrived, in monotonic seconds.
        status: The status.
    """

    at_s: float
    status: NodeStatus


class ActorRates(TypedDict):
    """The load of one actor. In a turn, an actor handles one batch of messages.

    Attributes:
        busy: The fraction of the time that the actor was working.
        turns_per_s: Turns per second.
        turn_us: The mean duration of a turn.
        messages_per_turn: The mean number of messages per turn.
        turn_us_max: The longest turn since the node started.
    """

    busy: float | None
    turns_per_s: float | None
    turn_us: float | None
    messages_per_turn: float | None
    turn_us_max: int


class Rates(TypedDict):
    """The load of a node during an interval. Unknown values are None.

    Attributes:
        commands_per_s: Commands applied per second.
        commands_per_entry: The mean number of commands batched into a log entry.
        write_p50_us: The median write latency.
        write_p99_us: The 99th percentile of the write latency.
        cpu: The CPU usage, as a fraction of one core.
        sync_us: The mean duration of an fsync of the log.
        actors: The load of each actor, by name.
    """

    commands_per_s: float | None
    commands_per_entry: float | None
    write_p50_us: float | None
    write_p99_us: float | None
    cpu: float | None
    sync_us: float | None
    actors: dict[str, ActorRates]


def compute_rates(previous: Sample | None, current: Sample) -> Rates:
    """Return the node's load between two samples.

    The rates are unknown if there is no previous sample, or if the node has restarted since.
    """
    if previous is None or _was_restarted(previous, current):
        previous = current
    seconds = current.at_s - previous.at_s

    before = previous.status
    after = current.status

    def delta(actor: str, counter: str) -> int:
        return counter_delta(before, after, actor, counter)

    def compute_actor_rates(actor: str) -> ActorRates:
        turns = delta(actor, "turns")
        messages = delta(actor, "messages")
        busy_us = delta(actor, "busy_us")
        return {
            "busy": ratio(busy_us, seconds * 1e6),
            "turns_per_s": ratio(turns, seconds),
            "turn_us": ratio(busy_us, turns),
            "messages_per_turn": ratio(messages, turns),
            "turn_us_max": actor_counters(after, actor).get("turn_us_max", 0),
        }

    commands = delta("state_machine", "commands")
    old_buckets = previous.status.gateway.request_latency.get("write", ())
    new_buckets = current.status.gateway.request_latency.get("write", ())
    write_histogram = [new - old for old, new in zip_longest(old_buckets, new_buckets, fillvalue=0)]
    return {
        "commands_per_s": ratio(commands, seconds),
        "commands_per_entry": ratio(commands, delta("state_machine", "entries")),
        "write_p50_us": percentile_us(write_histogram, 0.5),
        "write_p99_us": percentile_us(write_histogram, 0.99),
        "cpu": ratio(after.node.cpu.process_us - before.node.cpu.process_us, seconds * 1e6),
        "sync_us": ratio(
            after.log.sync_us - before.log.sync_us, after.log.syncs - before.log.syncs
        ),
        "actors": {actor: compute_actor_rates(actor) for actor in ACTOR_NAMES},
    }


def _was_restarted(previous: Sample, current: Sample) -> bool:
    # Check the uptime as well as the pid, because a container reuses the pid after a restart.
    node = current.status.node
    started_in_interval = node.uptime_us / 1e6 < current.at_s - previous.at_s
    return started_in_interval or node.pid != previous.status.node.pid


def counter_delta(before: NodeStatus, after: NodeStatus, actor: str, name: str) -> int:
    """Return the increase of an actor's counter between two status responses."""
    return actor_counters(after, actor).get(name, 0) - actor_counters(before, actor).get(name, 0)


def ratio(amount: float | None, count: float | None) -> float | None:
    """Return `amount / count`, or None if either is unknown or `count` is 0."""
    return amount / count if amount is not None and count else None

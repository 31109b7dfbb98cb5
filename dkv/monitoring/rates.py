"""What a node has done between two of its statuses, for `top`, `bench` and the dashboard."""

from itertools import zip_longest
from typing import Any, NamedTuple

from dkv.counters import percentile_us
from dkv.formatting.json_values import JsonObject
from dkv.messages.address import ACTOR_NAMES

Status = dict[str, Any]


class Sample(NamedTuple):
    """A node's status, and the second of monotonic time in which it arrived."""

    at_s: float
    status: Status


def compute_rates(before: Sample | None, now: Sample) -> JsonObject:
    """The node's load between two samples. Each figure is None if there is no earlier sample of the
    same process, or if the node does not report it."""
    if before is None or _was_restarted(before, now):
        before = now
    seconds = now.at_s - before.at_s
    both = before.status, now.status

    def work(actor: str) -> JsonObject:
        turns, letters, busy_us = (
            counter_delta(*both, actor, "counters", name)
            for name in ("turns", "letters", "busy_us")
        )
        return {
            "busy": ratio(busy_us, seconds * 1e6),
            "turns_per_s": ratio(turns, seconds),
            "turn_us": ratio(busy_us, turns),
            "letters_per_turn": ratio(letters, turns),
            "turn_us_max": now.status[actor]["counters"].get("turn_us_max", 0),
        }

    commands = counter_delta(*both, "machine", "counters", "commands")
    histograms = (status["gateway"].get("took", {}).get("write", ()) for status in both)
    writes = [late - early for early, late in zip_longest(*histograms, fillvalue=0)]
    return {
        "commands_per_s": ratio(commands, seconds),
        "commands_per_entry": ratio(
            commands, counter_delta(*both, "machine", "counters", "entries")
        ),
        "write_p50_us": percentile_us(writes, 0.5),
        "write_p99_us": percentile_us(writes, 0.99),
        "cpu": ratio(counter_delta(*both, "node", "cpu", "process_us"), seconds * 1e6),
        "sync_us": ratio(
            counter_delta(*both, "log", "sync_us"), counter_delta(*both, "log", "syncs")
        ),
        "actors": {actor: work(actor) for actor in ACTOR_NAMES},
    }


def _was_restarted(before: Sample, now: Sample) -> bool:
    """The pid alone does not tell: in a container it is the same after each start."""
    node = now.status["node"]
    is_younger: bool = node["up_us"] / 1e6 < now.at_s - before.at_s
    return is_younger or node["pid"] != before.status["node"]["pid"]


def counter_delta(before: Status, after: Status, *path: str) -> int | None:
    """By how much a count has grown. A missing counter is 0, another missing number None."""
    *parts, name = path
    for part in parts:
        before = before.get(part) or {}
        after = after.get(part) or {}
    if name not in after and "counters" not in parts:
        return None
    return int(after.get(name, 0) - before.get(name, 0))


def ratio(amount: float | None, count: float | None) -> float | None:
    """`amount` / `count`; None if one is not known, or `count` is 0."""
    return amount / count if amount is not None and count else None

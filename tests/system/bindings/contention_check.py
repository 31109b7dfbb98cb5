"""Checks the output of lock contenders (see contender.py) against the store's history.

Mutual exclusion is checked in two independent ways: by the contenders' timestamps, and by the order
in which the store applied their writes, which are guarded by the lock.

A holder writes `enter:NAME:TOKEN` after acquiring the lock, and `leave:NAME:TOKEN` before releasing
it. Every contender also watches these writes, up to a put of the key `end`, which ends the run.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, zip_longest
from typing import NamedTuple


class Put(NamedTuple):
    revision: int
    key: str
    value: str


class Turn(NamedTuple):
    """An interval in which the contender `name` held the lock with this fencing token."""

    start_ns: int
    end_ns: int
    token: int
    name: str


class ContenderLog:
    """A contender's parsed output. An incomplete last line is ignored."""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.events: list[Put] = []
        self.writes: list[tuple[int, str]] = []
        self.turns: list[Turn] = []
        for line in text.split("\n")[:-1]:
            match line.split():
                case ["event", revision, key, value]:
                    self.events.append(Put(int(revision), key, value))
                case ["wrote", revision, value]:
                    self.writes.append((int(revision), value))
                case ["held", token, start_ns, end_ns]:
                    self.turns.append(Turn(int(start_ns), int(end_ns), int(token), name))
                case ["lost", _token]:
                    pass
                case _:
                    raise ValueError(f"{name} printed an invalid line: {line!r}")


def find_violations(
    outputs: Mapping[str, str], history: Sequence[Put], kill_times_ns: Sequence[int]
) -> list[str]:
    """Return a message for each violated guarantee.

    Args:
        outputs: The standard output of each contender, by name.
        history: The puts under the watched prefix, oldest first, including that of the key `end`.
        kill_times_ns: The monotonic times at which leaders were killed.
    """
    logs = [ContenderLog(name, text) for name, text in outputs.items()]
    turns = sorted(turn for log in logs for turn in log.turns)
    violations = [
        *_check_turns(turns),
        *_check_writes([put for put in history if not _is_end(put)]),
    ]
    for log in logs:
        violations += _check_log(log, history, kill_times_ns)
    return violations


def _is_end(put: Put) -> bool:
    return put.key.endswith("end")


def _check_turns(turns: Sequence[Turn]) -> Iterator[str]:
    for previous, turn in pairwise(turns):
        if turn.start_ns <= previous.end_ns:
            yield f"two holders at once: {previous} and {turn}"
        elif turn.token <= previous.token:
            yield f"the token did not increase from {previous} to {turn}"


def _check_writes(puts: Sequence[Put]) -> Iterator[str]:
    """Check that each `leave` directly follows its `enter`, and that tokens increase.

    An `enter` without a `leave` is valid, because an outage may abort a turn.
    """
    for previous, put in pairwise([Put(0, "", "leave::0"), *puts]):
        step, name, token = put.value.split(":")
        if step == "leave" and previous.value != f"enter:{name}:{token}":
            yield f"a guarded write does not follow its holder's `enter`: {previous}, then {put}"
        if step == "enter" and int(token) <= int(previous.value.split(":")[2]):
            yield f"a guarded write has no higher token than the one before: {previous}, then {put}"


def _check_log(
    log: ContenderLog, history: Sequence[Put], kill_times_ns: Sequence[int]
) -> Iterator[str]:
    min_events = 1 + [_is_end(put) for put in history].index(True)
    for event, put in zip_longest(log.events, history[: max(min_events, len(log.events))]):
        if event != put:
            yield f"{log.name} received {event} where the store has {put}"
            break
    stored_writes = {(put.revision, put.value) for put in history}
    for revision, value in sorted(set(log.writes) - stored_writes):
        yield f"{log.name} wrote {value} at revision {revision}, which the store does not have"
    written_values = {value for _revision, value in log.writes}
    turns = [turn for turn in log.turns if f"leave:{log.name}:{turn.token}" in written_values]
    for kill_count, (start_ns, end_ns) in enumerate(pairwise([0, *kill_times_ns, float("inf")])):
        if not any(start_ns < turn.start_ns < end_ns for turn in turns):
            yield f"{log.name} had no complete turn after {kill_count} leader kills"

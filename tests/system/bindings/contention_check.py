"""Judges what contenders have printed (see contender.py) against the history of the store.

Two witnesses must agree that the lock never had two holders: the contenders' clock, and the order
of their guarded writes in the store.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, zip_longest
from typing import NamedTuple


class Put(NamedTuple):
    revision: int
    key: str
    value: str


class Turn(NamedTuple):
    """A contender held the lock between these times, in ns."""

    since: int
    until: int
    token: int
    name: str


class Log:
    """The complete lines that a contender has printed. Raises `ValueError` for an unknown one."""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.events: list[Put] = []
        self.wrote: list[tuple[int, str]] = []
        self.turns: list[Turn] = []
        for line in text.split("\n")[:-1]:
            match line.split():
                case ["event", revision, key, value]:
                    self.events.append(Put(int(revision), key, value))
                case ["wrote", revision, value]:
                    self.wrote.append((int(revision), value))
                case ["held", token, since, until]:
                    self.turns.append(Turn(int(since), int(until), int(token), name))
                case ["lost", _token]:
                    pass
                case _:
                    raise ValueError(f"{name} printed a line that no contender prints: {line!r}")


def faults(printed: Mapping[str, str], history: Sequence[Put], kills: Sequence[int]) -> list[str]:
    """Return a sentence for each broken promise. `history` has the puts of the prefix, the oldest
    first; one is that of the key `end`. `kills` are the times at which leaders were killed."""
    logs = [Log(name, text) for name, text in printed.items()]
    turns = sorted(turn for log in logs for turn in log.turns)
    found = [*_of_turns(turns), *_of_writes([put for put in history if not _is_end(put)])]
    for log in logs:
        found += _of_log(log, history, kills)
    return found


def _is_end(put: Put) -> bool:
    return put.key.endswith("end")


def _of_turns(turns: Sequence[Turn]) -> Iterator[str]:
    for before, turn in pairwise(turns):
        if turn.since <= before.until:
            yield f"two holders at once: {before} and {turn}"
        elif turn.token <= before.token:
            yield f"the token did not rise from {before} to {turn}"


def _of_writes(puts: Sequence[Put]) -> Iterator[str]:
    """An outage may end a turn after its `enter`. But a `leave` directly follows its `enter`, and
    an `enter` has a higher token than all writes before it."""
    for before, put in pairwise([Put(0, "", "leave::0"), *puts]):
        step, name, token = put.value.split(":")
        if step == "leave" and before.value != f"enter:{name}:{token}":
            yield f"a guarded write does not follow its holder's first: {before}, then {put}"
        if step == "enter" and int(token) <= int(before.value.split(":")[2]):
            yield f"a guarded write has no higher token than the one before: {before}, then {put}"


def _of_log(log: Log, history: Sequence[Put], kills: Sequence[int]) -> Iterator[str]:
    count = 1 + [_is_end(put) for put in history].index(True)
    for told, put in zip_longest(log.events, history[: max(count, len(log.events))]):
        if told != put:
            yield f"{log.name} was told {told} where the store has {put}"
            break
    stored = {(put.revision, put.value) for put in history}
    for revision, value in sorted(set(log.wrote) - stored):
        yield f"{log.name} wrote {value} at revision {revision}, which the store does not have"
    worked = {value for _revision, value in log.wrote}
    turns = [turn for turn in log.turns if f"leave:{log.name}:{turn.token}" in worked]
    for killed, (since, until) in enumerate(pairwise([0, *kills, float("inf")])):
        if not any(since < turn.since < until for turn in turns):
            yield f"{log.name} had no whole turn while {killed} leaders had been killed"

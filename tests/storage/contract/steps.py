"""Runs random steps on two implementations of a store, and finds the shortest script that differs.

A step is a name and a number. What it does follows from these and from the present content, so any
step can be left out. A `Pair` runs each step on both sides, and raises `Difference` if they differ.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, Protocol

from dkv.errors import FatalError


class Step(NamedTuple):
    name: str
    number: int


class Difference(Exception):
    """The two sides show different things."""


class Pair(Protocol):
    """Two implementations of one interface, each beginning in an empty folder."""

    weights: dict[str, int]

    def play(self, step: Step) -> None: ...

    def end(self) -> None: ...


Make = Callable[[Path], Pair]


def outcome(call: Callable[[], Any]) -> Any:
    """Return the result of a call in a form that both sides share. A fault becomes its ending."""
    try:
        return call()
    except FatalError as fault:
        return ("fault", fault.exit_code)
    except Exception as error:
        raise Difference(f"it raised {error!r}") from error


def same(what: str, memory: Any, real: Any) -> None:
    if memory != real:
        raise Difference(f"{what}\n    memory: {memory!r:.600}\n    real:   {real!r:.600}")


def script(seed: int, weights: dict[str, int], length: int) -> list[Step]:
    dice = Random(f"contract {seed}")
    names = dice.choices(list(weights), list(weights.values()), k=length)
    return [Step(name, dice.getrandbits(32)) for name in names]


@contextmanager
def directory() -> Iterator[Path]:
    """Create a folder, in memory if possible: the test decides about crashes, not this disk."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as found:
        yield Path(found)


def play(make: Make, steps: list[Step]) -> str:
    """Run the steps, and describe the first difference. The text is empty if there is none."""
    with directory() as place:
        pair = make(place)
        number = 0
        try:
            for number, step in enumerate(steps):  # noqa: B007
                pair.play(step)
        except Difference as difference:
            return f"after {number + 1} steps: {difference}"
        finally:
            pair.end()
    return ""


def shrink(make: Make, steps: list[Step]) -> list[Step]:
    """Return fewer steps that still differ, by leaving out halves, quarters and so on."""
    size = len(steps) // 2
    while size:
        at = 0
        while at < len(steps):
            fewer = steps[:at] + steps[at + size :]
            if play(make, fewer):
                steps = fewer
            else:
                at += size
        size //= 2
    return steps


def differs(make: Make, seed: int, weights: dict[str, int], length: int) -> str:
    """Run one seed, and return what to print if the sides differ."""
    steps = script(seed, weights, length)
    if not play(make, steps):
        return ""
    steps = shrink(make, steps)
    told = "\n".join(f"    {step}" for step in steps)
    return f"DKV_SEED={seed}: {play(make, steps)}\n{told}"

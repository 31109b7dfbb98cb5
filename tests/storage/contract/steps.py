"""Differential testing of two store implementations, with shrinking of failures.

A step's effect depends only on its name, its seed and the current contents of the store. Any
subsequence of steps is therefore valid, which makes shrinking possible.
"""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, Protocol

from dkv._errors import FatalError
from tests.support.host.scratch import scratch_directory


class Step(NamedTuple):
    name: str
    seed: int


class MismatchError(Exception):
    """The two implementations behaved differently."""


class StorePair(Protocol):
    """An in-memory store and a real store that both start empty."""

    weights: dict[str, int]  # The relative frequency of each step, by name.

    def run_step(self, step: Step) -> None:
        """Run a step on both stores. Raise MismatchError if they behave differently."""

    def release(self) -> None:
        """Close the real store's files without a clean shutdown."""


PairFactory = Callable[[Path], StorePair]


def capture_result(call: Callable[[], Any]) -> Any:
    """Return a call's result in comparable form. A FatalError is reduced to its exit code."""
    try:
        return call()
    except FatalError as error:
        return ("fatal error", error.exit_code)
    except Exception as error:
        raise MismatchError(f"the store raised {error!r}") from error


def assert_same(label: str, memory: Any, real: Any) -> None:
    if memory != real:
        raise MismatchError(f"{label}\n    memory: {memory!r:.600}\n    real:   {real!r:.600}")


def generate_steps(seed: int, weights: dict[str, int], length: int) -> list[Step]:
    rng = Random(f"contract {seed}")
    names = rng.choices(list(weights), list(weights.values()), k=length)
    return [Step(name, rng.getrandbits(32)) for name in names]


def run_steps(factory: PairFactory, steps: list[Step]) -> str:
    """Run the steps and describe the first mismatch. Return "" if there is none."""
    with scratch_directory() as scratch:
        pair = factory(scratch)
        number = 0
        try:
            for number, step in enumerate(steps):  # noqa: B007
                pair.run_step(step)
        except MismatchError as mismatch:
            return f"after {number + 1} steps: {mismatch}"
        finally:
            pair.release()
    return ""


def shrink(factory: PairFactory, steps: list[Step]) -> list[Step]:
    """Shorten a failing sequence by removing halves, then quarters, and so on."""
    size = len(steps) // 2
    while size:
        offset = 0
        while offset < len(steps):
            candidate = steps[:offset] + steps[offset + size :]
            if run_steps(factory, candidate):
                steps = candidate
            else:
                offset += size
        size //= 2
    return steps


def check_seed(factory: PairFactory, seed: int, weights: dict[str, int], length: int) -> str:
    """Run one random sequence. Return a report of the shrunk failure, or "" if it passes."""
    steps = generate_steps(seed, weights, length)
    if not run_steps(factory, steps):
        return ""
    steps = shrink(factory, steps)
    listing = "\n".join(f"    {step}" for step in steps)
    return f"DKV_SEED={seed}: {run_steps(factory, steps)}\n{listing}"

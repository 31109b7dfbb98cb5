"""Mutation tests: deliberate bugs that the simulations must detect.

A passing simulation is meaningful only if it would have caught these bugs. A mutant replaces a
fragment of a function's source, compiles the result, and temporarily swaps it in. If the fragment
no longer exists, applying the mutant raises `StaleEditError`.

`catalogue` lists the mutants, and `tests.support.simulator.fault_profiles` defines the faults that
expose them. `runner` searches for a seed that detects a mutant, starting at the one that
`make mutants` has recorded in seeds.json.
"""

import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from dkv_actors.core.raft.handlers import HANDLERS
from tests.simulation.mutants.matching import replace_fragment
from tests.support.compatibility import next_release
from tests.support.simulator.randomized.focus import Focus
from tests.support.simulator.scripting.generator import Profile

Simulation = Profile | Focus | Callable[[int], object]


class StaleEditError(Exception):
    """An edit no longer matches the function that it changes."""


class Edit(NamedTuple):
    """In the function `name` of `owner` (a module or a class), replace `old` by `new`."""

    owner: Any
    name: str
    old: str
    new: str


class Mutant(NamedTuple):
    """A deliberate bug.

    Attributes:
        name: A unique identifier.
        description: What the bug does, and which rule it violates.
        profile: The simulation that should detect the bug, or a function that takes a seed and
            raises an exception if it detects the bug. A `Profile` generates a fault script, and a
            `Focus` runs selected client applications under faults.
        edits: The source changes.
    """

    name: str
    description: str
    profile: Simulation
    edits: tuple[Edit, ...]


@contextmanager
def apply_mutant(mutant: Mutant) -> Iterator[None]:
    """Apply a mutant for the duration of the block."""
    # If the block imported the next release, that copy would keep the mutated functions forever.
    next_release.import_patched_assembly()
    with ExitStack() as stack:
        for edit in mutant.edits:
            stack.enter_context(_apply_edit(edit))
        yield


@contextmanager
def _apply_edit(edit: Edit) -> Iterator[None]:
    if edit.name not in vars(edit.owner):
        raise StaleEditError(f"{edit.owner.__name__} no longer has {edit.name}")
    original = edit.owner.__dict__[edit.name]
    mutated = _compile_edit(edit, original)
    setters = _find_setters(edit, original)
    for setter in setters:
        setter(mutated)
    try:
        yield
    finally:
        for setter in setters:
            setter(original)


def _compile_edit(edit: Edit, original: Any) -> Any:
    function = unwrap(original)
    source = getattr(function, "source", None) or textwrap.dedent(inspect.getsource(function))
    source = replace_fragment(source, edit.old, edit.new)
    if source is None:
        raise StaleEditError(f"{edit.name} no longer contains {edit.old!r}")
    namespace: dict[str, Any] = {}
    try:
        exec(source, function.__globals__, namespace)
    except (SyntaxError, NameError) as error:
        raise StaleEditError(f"{edit.name} does not compile with {edit.new!r}: {error}") from error
    mutated = namespace[function.__name__]
    unwrap(mutated).source = source  # A second edit of this function builds on this source.
    return mutated


def unwrap(attribute: Any) -> Any:
    """Return the function inside a property or a static method."""
    return getattr(attribute, "fget", None) or getattr(attribute, "__func__", attribute)


def _find_setters(edit: Edit, original: Any) -> list[Callable[[Any], None]]:
    """Return a setter for each reference to the function.

    References are in its owner, in modules that import it, and in Raft's handler table.
    """
    owners = [edit.owner]
    if inspect.ismodule(edit.owner):
        packages = ("dkv", "tests.simulation.scenarios")
        modules = [m for n, m in sys.modules.items() if n.startswith(packages)]
        owners = [m for m in modules if m.__dict__.get(edit.name) is original]
    setters: list[Callable[[Any], None]] = [
        lambda function, owner=owner: setattr(owner, edit.name, function) for owner in owners
    ]
    handler_keys = [key for key, handler in HANDLERS.items() if handler is original]
    return setters + [
        lambda function, key=key: HANDLERS.__setitem__(key, function) for key in handler_keys
    ]

"""Known bugs, added to the code on purpose: the simulator must find each of them.

A simulation that finds no bug proves something only if it would have found these. Nothing of them
is in dkv/ or actors/.

    catalogue.py     the mutants: a sentence and a change of the source for each
    data_model.py    those of transactions, leases, watches and locks
    health.py        those of stalled members and full disks
    made_anew.py     those of a cluster that is wiped and started again
    lost_revisions.py  those of the revisions that a restore skips
    rights.py        those of grants, revocations and owners of leases
    profiles.py      which faults the search for a mutant prefers
    make mutants     the search: from seed 1 on until each mutant is found, 2,000 seeds at most
    found.json       the seed and the expected failure of each; test_mutants.py checks them

A mutant replaces some words in the source text of a function, compiles the result, and puts it in
the function's place. If the code has changed so that the words are no longer there, it fails and
says so.
"""

import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from dkv.raft.handlers import HANDLERS
from tests.simulation.mutants.focus import Focus
from tests.simulation.mutants.matching import replace_fragment
from tests.simulation.mutants.storm import Profile

SEEDS_MAX = 2_000


class StaleEditError(Exception):
    """An edit no longer fits the function that it changes."""


class Edit(NamedTuple):
    """In the function `name` of `owner` (a module or a class), replace `old` by `new`."""

    owner: Any
    name: str
    old: str
    new: str


class Mutant(NamedTuple):
    """`sentence` says what is broken, and which rule that violates. `profile` says where to search;
    it may be a function that checks a property with a seed, and raises if it does not hold."""

    name: str
    sentence: str
    profile: Profile | Focus | Callable[[int], object]
    edits: tuple[Edit, ...]


@contextmanager
def with_bug(mutant: Mutant) -> Iterator[None]:
    """Put the bug into the code for the duration of the block."""
    with ExitStack() as stack:
        for edit in mutant.edits:
            stack.enter_context(_edited(edit))
        yield


@contextmanager
def _edited(edit: Edit) -> Iterator[None]:
    if edit.name not in vars(edit.owner):
        raise StaleEditError(f"{edit.owner.__name__} no longer has {edit.name}")
    before = edit.owner.__dict__[edit.name]
    after = _compiled(edit, before)
    places = _places(edit, before)
    for put in places:
        put(after)
    try:
        yield
    finally:
        for put in places:
            put(before)


def _compiled(edit: Edit, before: Any) -> Any:
    function = unwrap(before)
    source = getattr(function, "source", None) or textwrap.dedent(inspect.getsource(function))
    source = replace_fragment(source, edit.old, edit.new)
    if source is None:
        raise StaleEditError(f"{edit.name} no longer contains {edit.old!r}")
    made: dict[str, Any] = {}
    try:
        exec(source, function.__globals__, made)
    except (SyntaxError, NameError) as error:
        raise StaleEditError(f"{edit.name} does not compile with {edit.new!r}: {error}") from error
    after = made[function.__name__]
    unwrap(after).source = source  # for a second edit of the same function
    return after


def unwrap(known: Any) -> Any:
    """Return the function inside a property or a static method."""
    return getattr(known, "fget", None) or getattr(known, "__func__", known)


def _places(edit: Edit, before: Any) -> list[Callable[[Any], None]]:
    """Return a setter for each place that holds the function: its owner, importers, handler
    table."""
    owners = [edit.owner]
    if inspect.ismodule(edit.owner):
        ours = [m for n, m in sys.modules.items() if n.startswith("dkv")]
        owners = [m for m in ours if m.__dict__.get(edit.name) is before]
    places: list[Callable[[Any], None]] = [
        lambda what, owner=owner: setattr(owner, edit.name, what) for owner in owners
    ]
    pairs = [pair for pair, handler in HANDLERS.items() if handler is before]
    return places + [lambda what, pair=pair: HANDLERS.__setitem__(pair, what) for pair in pairs]

"""Finds mutants that no longer fit the code, without running a simulation."""

import builtins
import dis
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import CodeType

from tests.simulation.mutants import Mutant, StaleEditError, apply_mutant, unwrap


def stale_edits(mutant: Mutant) -> list[str]:
    """Describe each edit that does not apply, or that uses an undefined name."""
    problems = []
    try:
        with apply_mutant(mutant):
            for edit in mutant.edits:
                function = unwrap(vars(edit.owner)[edit.name])
                defined = {*function.__globals__, *vars(builtins)}
                names = sorted(set(_undefined_names(function.__code__, defined)))
                problems += [f"{edit.name} uses the undefined name {name}" for name in names]
    except StaleEditError as error:
        problems.append(str(error))
    return problems


@cache
def _project_identifiers() -> frozenset[str]:
    """Return all words in the imported modules of dkv and its tests, except the mutants."""
    words: set[str] = set()
    for name, module in list(sys.modules.items()):
        path = vars(module).get("__file__") if name.startswith(("dkv", "tests.")) else None
        if path and Path(path).parent != Path(__file__).parent:
            words.update(re.findall(r"\w+", Path(path).read_text()))
    return frozenset(words)


def _undefined_names(code: CodeType, defined: set[str]) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        name = instruction.argval
        if instruction.opname == "LOAD_GLOBAL" and name not in defined:
            yield name
        # The type of the object is unknown here, so only attributes that exist nowhere are found.
        is_attribute = instruction.opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR")
        if is_attribute and name not in _project_identifiers():
            yield name
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _undefined_names(constant, defined)

"""Which of two options counts if they exclude each other.

A typed option wins over a variable in the environment, which wins over a variable in a file.
"""

from collections.abc import Callable
from typing import Any

from click.core import ParameterSource

from dkv.errors import Misconfigured

_ORDER: tuple[ParameterSource | None, ...] = (
    ParameterSource.COMMANDLINE,
    ParameterSource.ENVIRONMENT,
    ParameterSource.DEFAULT_MAP,
)
SourceOf = Callable[[str], ParameterSource | None]


def resolve_exclusive_options(
    values: dict[str, Any], source_of: SourceOf, one: tuple[str, ...], other: tuple[str, ...]
) -> None:
    """Resolve a conflict between the options `one` and the options `other`, which exclude each
    other: those that were given less explicitly become None in `values`. Raises `Misconfigured` if
    both were given in the same way."""
    given = [
        [name for name in names if values.get(name) and source_of(name) in _ORDER]
        for names in (one, other)
    ]
    if not all(given):
        return
    places = [min(_ORDER.index(source_of(name)) for name in names) for names in given]
    if places[0] == places[1]:
        first, second = (", ".join(map(_option, names)) for names in given)
        raise Misconfigured(f"{first} excludes {second}: give one or the other")
    for name in given[places[0] < places[1]]:
        values[name] = None


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"

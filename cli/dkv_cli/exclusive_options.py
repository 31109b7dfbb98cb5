"""Resolve conflicts between mutually exclusive options.

The command line takes precedence over environment variables, which take precedence over the
env file.
"""

from collections.abc import Callable
from typing import Any

from click.core import ParameterSource

from dkv._errors import Misconfigured

_PRECEDENCE: tuple[ParameterSource | None, ...] = (
    ParameterSource.COMMANDLINE,
    ParameterSource.ENVIRONMENT,
    ParameterSource.DEFAULT_MAP,  # The values from the env file.
)
GetSource = Callable[[str], ParameterSource | None]


def resolve_exclusive_options(
    values: dict[str, Any],
    get_source: GetSource,
    first_group: tuple[str, ...],
    second_group: tuple[str, ...],
) -> None:
    """If options from both groups are set, clear the group with the lower precedence.

    Args:
        values: Option values by parameter name. Overridden options are set to None in place.
        get_source: Returns where a parameter's value came from.
        first_group: Parameter names.
        second_group: Parameter names that cannot be combined with the first group.

    Raises:
        Misconfigured: Both groups were set with the same precedence.
    """

    def is_set(name: str) -> bool:
        return bool(values.get(name)) and get_source(name) in _PRECEDENCE

    def rank(names: list[str]) -> int:
        return min(_PRECEDENCE.index(get_source(name)) for name in names)

    first = [name for name in first_group if is_set(name)]
    second = [name for name in second_group if is_set(name)]
    if not first or not second:
        return
    if rank(first) == rank(second):
        raise Misconfigured(
            f"{_format_options(first)} cannot be used with {_format_options(second)}"
        )
    for name in max(first, second, key=rank):
        values[name] = None


def _format_options(names: list[str]) -> str:
    return ", ".join(f"--{name.replace('_', '-')}" for name in names)

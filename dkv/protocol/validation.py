"""Check operations from untrusted bytes: name, number, types and sizes of the arguments.

The result depends only on the operation, the cluster's limits and the feature level, so all members
decide alike, whatever version of dkv they run. An operation or argument of a later level does not
exist yet.

Every check exists twice. An expression that is compiled from the table accepts valid operations
quickly. If it does not, the slow check goes argument by argument. It decides, and says what is
wrong.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from dkv.errors import Code
from dkv.limits import ClusterLimits
from dkv.protocol.operations import OPERATIONS, Argument, InvalidRequestError, OperationKind

_TYPE_WORDS: dict[Any, str] = {
    bytes: "a bin",
    int: "an integer",
    str: "a str",
    bool: "true or false",
}


class FeatureLevelError(InvalidRequestError):
    """An operation or argument that this version knows, but the feature level does not have."""

    def __init__(self, what: str) -> None:
        message = (
            f"{what} is refused until every member's software knows it, and no member holds the "
            "feature level (--feature-level-max)"
        )
        super().__init__(Code.UNSUPPORTED, message)


class Validator:
    """Checks operations by the limits of a cluster and its feature level."""

    def __init__(self, limits: ClusterLimits, level: int) -> None:
        self._limits = limits
        self.level = level
        self._known = {
            name: (kind, _quick_check(_arguments(kind, level), limits))
            for name, kind in OPERATIONS.items()
            if kind.level <= level
        }

    def check(self, op: Any) -> OperationKind:
        """Return the kind of an operation. Raises `InvalidRequestError` if anything in it is wrong."""
        try:
            kind, is_valid = self._known[op[0]]
            if is_valid(op):
                return kind
        except (TypeError, LookupError):
            pass
        return self._judge(op)

    def _judge(self, op: Any) -> OperationKind:
        if type(op) is not tuple or not op or type(op[0]) is not str:
            message = "an operation is an array that begins with its name"
            raise InvalidRequestError(Code.BAD_REQUEST, message)
        name = op[0]
        if name not in self._known:
            if name in OPERATIONS:
                raise FeatureLevelError(name)
            raise InvalidRequestError(Code.UNSUPPORTED, f"there is no operation {name[:40]!r} here")
        kind = self._known[name][0]
        arguments = _arguments(kind, self.level)
        if len(op) - 1 > len(arguments):
            message = f"{name} has at most {len(arguments)} arguments here, not {len(op) - 1}"
            if len(op) - 1 <= len(kind.arguments):
                later = kind.arguments[len(op) - 2].name
                raise FeatureLevelError(f"`{later}` of {name}")
            raise InvalidRequestError(Code.UNSUPPORTED, message)
        for argument, value in zip(arguments, (*op[1:], *[None] * len(arguments)), strict=False):
            _judge_value(argument, value, self._limits)
        return kind


def _arguments(kind: OperationKind, level: int) -> tuple[Argument, ...]:
    return tuple(each for each in kind.arguments if each.level <= level)


def _most(argument: Argument, limits: ClusterLimits) -> int:
    most = argument.maximum
    return most if isinstance(most, int) else int(getattr(limits, most))


def _judge_value(argument: Argument, value: Any, limits: ClusterLimits) -> None:
    name = argument.name
    if value is None:
        if argument.required:
            raise InvalidRequestError(Code.BAD_REQUEST, f"`{name}` is missing")
        return
    if type(value) is not argument.type:
        raise InvalidRequestError(
            Code.BAD_REQUEST, f"`{name}` must be {_TYPE_WORDS[argument.type]}"
        )
    if argument.type is bool:
        return
    most = _most(argument, limits)
    size = value if argument.type is int else len(value)
    unit = "" if argument.type is int else " bytes"
    if size < argument.minimum:
        raise InvalidRequestError(
            Code.BAD_REQUEST, f"`{name}` must be at least {argument.minimum}{unit}"
        )
    if size > most:
        code = Code.BAD_REQUEST if argument.type is int else Code.TOO_LARGE
        raise InvalidRequestError(code, f"`{name}` has {size}{unit}, the limit is {most}")


@lru_cache(maxsize=128)  # the gateway and the state machine have a checker each, often the same
def _quick_check(arguments: tuple[Argument, ...], limits: ClusterLimits) -> Callable[[Any], bool]:
    """Return a function that tells whether an array (whose first element is the name) has these
    arguments."""
    names: dict[str, Any] = {}
    rest = "True"  # the condition for the arguments after `place`
    for place, argument in reversed(list(enumerate(arguments, 1))):
        names[f"type{place}"] = argument.type
        valid = f"type(v := x[{place}]) is type{place}"
        if argument.type is not bool:
            size = "v" if argument.type is int else "len(v)"
            valid += f" and {argument.minimum} <= {size} <= {_most(argument, limits)}"
        if argument.required:  # these come first
            rest = f"n > {place} and {valid} and {rest}"
        else:
            rest = f"(n <= {place} or ({valid} or v is None) and {rest})"
    shape = f"type(x) is tuple and (n := len(x)) <= {len(arguments) + 1}"
    return eval(f"lambda x: {shape} and {rest}", names)  # type: ignore[no-any-return]

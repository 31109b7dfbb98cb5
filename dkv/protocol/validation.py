"""Validate untrusted operations: their names, and the number, types and sizes of their arguments.

The result depends only on the operation, the given limits and the cluster's feature level, the
version of the feature set that all members support. All replicas therefore decide alike,
whichever release of dkv they run.

msgspec accepts valid operations quickly, using a schema that is derived from `dkv.protocol.ops`.
Anything else is checked again in Python. That check is authoritative and produces the error.
"""

from functools import lru_cache
from itertools import zip_longest
from typing import Annotated, Any

from msgspec import Meta, Struct, ValidationError, convert, defstruct

from dkv.errors import Code
from dkv.limits import RequestLimits
from dkv.protocol.errors import FeatureLevelError, InvalidRequestError
from dkv.protocol.ops import CLASSES, OPERATIONS, Get, Put
from dkv.protocol.schema import Argument, Operation, OperationKind

_TYPE_DESCRIPTIONS = {
    bytes: "a byte string",
    int: "an integer",
    str: "a string",
    bool: "true or false",
}


class Validator:
    """Validates operations against size limits and a feature level.

    Attributes:
        level: The feature level. Operations and arguments of higher levels are rejected.
    """

    def __init__(self, limits: RequestLimits, level: int) -> None:
        self.limits = limits
        self._max_key_bytes = limits.key_bytes_max
        self._max_value_bytes = limits.value_bytes_max
        self.level = level
        # An operation's schema is added when the operation is first used.
        self._schemas: dict[str, type[Struct]] = {}

    def parse(self, raw: Any) -> Operation:
        """Validate an operation and return it with typed fields.

        Args:
            raw: Any msgpack value, with arrays decoded as tuples. The body of a transaction is
                not inspected; see `dkv.protocol.txn.decode_txn`.

        Raises:
            InvalidRequestError: The operation is invalid.
        """
        # Plain `put` and `get` operations dominate most workloads, and this shortcut is three times
        # as fast.
        if type(raw) is tuple:
            match raw:
                case ("put", key, value) if type(key) is bytes and type(value) is bytes:
                    if 0 < len(key) <= self._max_key_bytes and len(value) <= self._max_value_bytes:
                        return Put(key, value)
                case ("get", key) | ("get", key, False) if type(key) is bytes:
                    if 0 < len(key) <= self._max_key_bytes:
                        return Get(key)
        try:
            name = raw[0]
            # Without `builtin_types`, msgspec would accept base64 text instead of bytes.
            convert(raw, self._schemas[name], builtin_types=(bytes,))
            is_valid = type(raw) is tuple
        except (ValidationError, TypeError, LookupError):
            is_valid = False
        if not is_valid:
            name = self.check(raw).name
            self._schemas[name] = _build_schema(name, self.limits, self.level)
        return CLASSES[name].from_wire(raw)

    def check(self, raw: Any) -> OperationKind:
        """Validate an operation argument by argument, and return its description.

        Raises:
            InvalidRequestError: The operation is invalid.
        """
        if type(raw) is not tuple or not raw or type(raw[0]) is not str:
            message = "malformed operation: expected an array that starts with the operation's name"
            raise InvalidRequestError(Code.BAD_REQUEST, message)
        name, *values = raw
        kind = OPERATIONS.get(name)
        if kind is None:
            raise InvalidRequestError(Code.UNSUPPORTED, f"unknown operation {name[:40]!r}")
        if kind.level > self.level:
            raise FeatureLevelError(name)
        arguments = _enabled_arguments(kind, self.level)
        if len(values) > len(kind.arguments):
            message = (
                f"operation {name} takes at most {len(arguments)} arguments ({len(values)} given)"
            )
            raise InvalidRequestError(Code.UNSUPPORTED, message)
        if len(values) > len(arguments):
            last_argument = kind.arguments[len(values) - 1]
            raise FeatureLevelError(f"argument `{last_argument.name}` of {name}")
        for argument, value in zip_longest(arguments, values):
            _check_value(argument, value, self.limits)
        return kind


def _enabled_arguments(kind: OperationKind, level: int) -> list[Argument]:
    return [argument for argument in kind.arguments if argument.level <= level]


def _resolve_maximum(argument: Argument, limits: RequestLimits) -> int:
    # The maximum is either a number or the name of a field of `RequestLimits`.
    maximum = argument.maximum
    return maximum if isinstance(maximum, int) else int(getattr(limits, maximum))


def _check_value(argument: Argument, value: Any, limits: RequestLimits) -> None:
    name = argument.name
    if value is None:
        if argument.required:
            raise InvalidRequestError(Code.BAD_REQUEST, f"required argument `{name}` is missing")
        return
    if type(value) is not argument.type:
        message = f"`{name}` must be {_TYPE_DESCRIPTIONS[argument.type]}"
        raise InvalidRequestError(Code.BAD_REQUEST, message)
    if argument.type is bool:
        return
    maximum = _resolve_maximum(argument, limits)
    size = value if argument.type is int else len(value)
    unit = "" if argument.type is int else " bytes"
    if size < argument.minimum:
        message = f"`{name}` must be at least {argument.minimum}{unit}, not {size}"
        if unit and not size:
            message = f"`{name}` must not be empty"
        raise InvalidRequestError(Code.BAD_REQUEST, message)
    if size > maximum:
        code = Code.BAD_REQUEST if argument.type is int else Code.TOO_LARGE
        raise InvalidRequestError(code, f"`{name}` is too large ({size}{unit}, limit {maximum})")


@lru_cache(maxsize=256)
def _build_schema(name: str, limits: RequestLimits, level: int) -> type[Struct]:
    """Return a msgspec type that matches exactly the valid forms of an operation.

    The operation's own class cannot serve, because limits and level are known only at run time.
    """
    fields: list[Any] = []
    for argument in _enabled_arguments(OPERATIONS[name], level):
        maximum = _resolve_maximum(argument, limits)
        if argument.type is bool:
            bounds = Meta()
        elif argument.type is int:
            bounds = Meta(ge=argument.minimum, le=maximum)
        else:
            bounds = Meta(min_length=argument.minimum, max_length=maximum)
        field_type: Any = Annotated[argument.type, bounds]
        if argument.required:
            fields.append((argument.name, field_type))
        else:
            fields.append((argument.name, field_type | None, None))
    return defstruct(name, fields, tag=name, array_like=True, forbid_unknown_fields=True, gc=False)

"""Validate untrusted operations: their names, and the number, types and sizes of their arguments.

The result depends only on the operation, the given limits and the cluster's feature level. All
replicas therefore decide alike, whichever release of dkv they run.

msgspec decides what is valid, using a schema that is derived from `ops.py`. Error codes are part of
the replicated state, so they must not depend on the wording of msgspec's errors.
"""

from functools import lru_cache
from itertools import zip_longest
from typing import Annotated, Any, Literal, NamedTuple

from msgspec import Meta, Struct, ValidationError, convert, defstruct

from dkv._errors import Code
from dkv._limits import RequestLimits
from dkv._protocol.errors import FeatureLevelError, InvalidRequestError
from dkv._protocol.ops import CLASSES, OPERATIONS, Get, Put
from dkv._protocol.schema import Argument, Operation, OperationKind, RawOp

_TYPE_DESCRIPTIONS = {
    bytes: "a byte string",
    int: "an integer",
    str: "a string",
    bool: "true or false",
}


class _Schema(NamedTuple):
    """The valid forms of an operation under given limits and a feature level.

    Attributes:
        operation: Matches the whole operation.
        arguments: Each enabled argument, its maximum, and a type that matches an array of that
            argument alone. They serve to find the argument that caused a mismatch.
    """

    operation: type[Struct]
    arguments: list[tuple[Argument, int, type[Struct]]]


class Validator:
    """Validates operations against size limits and a feature level.

    Attributes:
        level: The feature level. Whatever is declared with a higher level is rejected.
    """

    def __init__(self, limits: RequestLimits, level: int) -> None:
        self.limits = limits
        self._max_key_bytes = limits.key_bytes_max
        self._max_value_bytes = limits.value_bytes_max
        self.level = level
        # An operation's schema is added when the operation is first used.
        self._schemas: dict[str, _Schema] = {}

    def parse(self, raw: Any) -> Operation:
        """Validate an operation and return it with typed fields.

        Args:
            raw: Any msgpack value, with arrays decoded as tuples. The body of a transaction is not
                inspected; see `decode_txn`.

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
        if type(raw) is not tuple or not raw or type(raw[0]) is not str:
            message = "malformed operation: expected an array that starts with the operation's name"
            raise InvalidRequestError(Code.BAD_REQUEST, message)
        name = raw[0]
        schema = self._schemas.get(name) or self._load_schema(name)
        if not _matches(raw, schema.operation):
            raise _explain_mismatch(raw, schema)
        return CLASSES[name].from_wire(raw)

    def _load_schema(self, name: str) -> _Schema:
        kind = OPERATIONS.get(name)
        if kind is None:
            raise InvalidRequestError(Code.UNSUPPORTED, f"unknown operation {name[:40]!r}")
        if kind.level > self.level:
            raise FeatureLevelError(name)
        self._schemas[name] = _build_schema(kind, self.limits, self.level)
        return self._schemas[name]


@lru_cache(maxsize=256)
def _build_schema(kind: OperationKind, limits: RequestLimits, level: int) -> _Schema:
    # The operation's own class cannot serve, because limits and level are known only at run time.
    fields: list[Any] = []
    arguments = []
    for argument in kind.arguments:
        if argument.level > level:
            break
        maximum = argument.maximum
        if isinstance(maximum, str):
            maximum = int(getattr(limits, maximum))
        if argument.type is bool:
            bounds = Meta()
        elif argument.type is int:
            bounds = Meta(ge=argument.minimum, le=maximum)
        else:
            bounds = Meta(min_length=argument.minimum, max_length=maximum)
        field_type: Any = Annotated[argument.type, bounds]
        if argument.choices:
            enabled = tuple(choice.value for choice in argument.choices if choice.level <= level)
            field_type = Literal[enabled]
        if argument.required:
            fields.append((argument.name, field_type))
        else:
            fields.append((argument.name, field_type | None, None))
        # msgspec caches its analysis of a struct, but would repeat that of a bare type.
        arguments.append((argument, maximum, _define_array(fields[-1:])))
    return _Schema(_define_array([("operation", str), *fields]), arguments)


def _define_array(fields: list[Any]) -> type[Struct]:
    return defstruct("Array", fields, array_like=True, forbid_unknown_fields=True, gc=False)


def _matches(values: RawOp, array_type: type[Struct]) -> bool:
    try:
        # Without `builtin_types`, msgspec would accept base64 text instead of bytes.
        convert(values, array_type, builtin_types=(bytes,))
    except ValidationError:
        return False
    return True


def _explain_mismatch(raw: RawOp, schema: _Schema) -> InvalidRequestError:
    """Return the error for an operation that msgspec has rejected."""
    name, *values = raw
    known = OPERATIONS[name].arguments
    enabled_count = len(schema.arguments)
    if len(values) > len(known):
        message = f"operation {name} takes at most {enabled_count} arguments ({len(values)} given)"
        return InvalidRequestError(Code.UNSUPPORTED, message)
    if len(values) > enabled_count:
        return FeatureLevelError(f"argument `{known[len(values) - 1].name}` of {name}")
    return next(
        _explain_argument(argument, maximum, value)
        for (argument, maximum, array_type), value in zip_longest(schema.arguments, values)
        if not _matches((value,), array_type)
    )


def _explain_argument(argument: Argument, maximum: int, value: Any) -> InvalidRequestError:
    """Return the error for an invalid argument, without its value, which may be secret."""
    code = Code.BAD_REQUEST
    if type(value) is not argument.type:
        problem = "is required" if value is None else f"must be {_TYPE_DESCRIPTIONS[argument.type]}"
    elif argument.choices:
        known = [choice.value for choice in argument.choices]
        if value in known:
            return FeatureLevelError(f'`{argument.name}` "{value}"')
        code = Code.UNSUPPORTED
        names = " or ".join(f'"{choice}"' for choice in known if choice)
        problem = f"has an unknown value; use {names}"
    elif argument.type is int:
        problem = f"must be between {argument.minimum} and {maximum}"
    elif len(value) > maximum:
        code = Code.TOO_LARGE
        problem = f"is too large ({len(value)} bytes, limit {maximum})"
    else:
        problem = f"must be at least {argument.minimum} bytes" if value else "must not be empty"
    return InvalidRequestError(code, f"`{argument.name}` {problem}")

"""Encode, parse and classify the body of a transaction.

    body      msgpack [compares, then, else]
    compare   [target, relation, operand, key] or [target, relation, operand, start, end]

The branches hold operations in their usual wire format, so a nested transaction is a body within a
body. A body travels as an opaque byte string. This keeps messages flat, and only transactions pay
for the checks that nested data needs.

Every part of a transaction is declared with its feature level: targets and relations here, and the
operations and their arguments in `ops.py` (`txn_level`). Each replica parses a body when it applies
it, at the level of that log position. A part that is not enabled yet must get the same error code,
at the same step of parsing, as from an older release that does not know it.
"""

from collections.abc import Callable, Iterator
from operator import eq, gt, lt, ne
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, Struct, ValidationError, convert

from dkv._errors import Code
from dkv._limits import (
    INT_MAX,
    KIB,
    MAX_IMPLICIT_COPY_BYTES,
    MAX_IMPLICIT_DELETE_BYTES,
    MAX_IMPLICIT_TAKE_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_TXN_DEPTH,
    MAX_TXN_LIST_LENGTH,
    MAX_TXN_PARTS,
)
from dkv._packing import UNPACK_ERRORS, Unpacker, UnpackError, pack, unpack
from dkv._protocol import ops
from dkv._protocol.errors import FeatureLevelError, InvalidRequestError
from dkv._protocol.frames import ArrayLimit, reject_type
from dkv._protocol.ranges import check_range
from dkv._protocol.schema import Argument, Operation, RawOp
from dkv._protocol.validation import Validator
from dkv._release import BOOTSTRAP_LEVEL


class Target(NamedTuple):
    """A property that a compare can test.

    Attributes:
        operand_type: bytes or int.
        level: The cluster feature level that enables the target.
    """

    operand_type: type
    level: int = BOOTSTRAP_LEVEL


class Relation(NamedTuple):
    """A way to compare a property with an operand.

    Attributes:
        operator: The Python operator, which takes the property and the operand.
        level: The cluster feature level that enables the relation.
    """

    operator: Callable[[Any, Any], Any]
    level: int = BOOTSTRAP_LEVEL


TARGETS = {
    "value": Target(bytes),
    "version": Target(int),
    "create_revision": Target(int),
    "mod_revision": Target(int),
    "lease": Target(int),
    "count": Target(int),  # The number of keys that exist in the range.
    # 1 if a key exists in the range, or else 0. Only this sees the transaction's earlier writes.
    "present": Target(int, level=7),
}
RELATIONS = {"=": Relation(eq), "!=": Relation(ne), "<": Relation(lt), ">": Relation(gt)}

# For each operation, the arguments that a transaction may not set at every level.
_RESTRICTED_ARGUMENTS = {
    name: [argument for argument in kind.arguments if argument.txn_level != BOOTSTRAP_LEVEL]
    for name, kind in ops.OPERATIONS.items()
}
# One body may contain this many msgpack arrays for each operation that a branch may have.
_ARRAYS_PER_OPERATION = 8
# A key has at most 4 KiB. The end of a single-key range is the key plus a zero byte.
_MAX_COMPARE_KEY_BYTES = 4 * KIB + 1
_CompareKey = Annotated[bytes, Meta(max_length=_MAX_COMPARE_KEY_BYTES)]
# The encoded size of a small part. A "part" is a compare or an operation.
_BYTES_PER_SMALL_PART = 12


class TxnCompare(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A condition of a transaction.

    Attributes:
        target: The property to test, one of TARGETS.
        relation: One of RELATIONS.
        operand: The value to compare the property with.
        key: The key, or the start of the range.
        end: The end of the range (empty for no upper bound), or None for a single key.
    """

    target: str
    relation: str
    operand: bytes | Annotated[int, Meta(ge=0, le=INT_MAX)]
    key: _CompareKey
    end: _CompareKey | None = None

    def to_wire(self) -> tuple[str | bytes | int, ...]:
        """Return the compare in wire format."""
        fields = (self.target, self.relation, self.operand, self.key)
        return fields if self.end is None else (*fields, self.end)


class TxnBody(Struct, frozen=True):
    """The parsed body of a transaction.

    Attributes:
        compares: The conditions.
        then: The operations and nested transactions to execute if all conditions hold.
        otherwise: The operations and nested transactions to execute if any condition fails.
    """

    compares: tuple[TxnCompare, ...] = ()
    then: tuple[Operation | TxnBody, ...] = ()
    otherwise: tuple[Operation | TxnBody, ...] = ()

    def parts(self) -> Iterator[TxnCompare | Operation]:
        """Yield the compares and the operations of both branches, flattening nested bodies."""
        yield from self.compares
        for op in self.then + self.otherwise:
            if isinstance(op, TxnBody):
                yield from op.parts()
            else:
                yield op

    def is_long(self) -> bool:
        """Return whether only a node with a raised --txn-ops-max accepts the transaction."""
        if max(len(self.compares), len(self.then), len(self.otherwise)) > MAX_TXN_LIST_LENGTH:
            return True
        return any(op.is_long() for op in self.then + self.otherwise if isinstance(op, TxnBody))


class WriteFlags(Struct, frozen=True):
    """What a write request may do, whichever branches its transactions take.

    Attributes:
        writes: It may change the store.
        needs_space: It may store a value, and is rejected while disk space is low.
        reads: It contains a `get`, `list` or `take` operation.
        is_heavy: Even if it is small, it may visit thousands of keys or copy large values.
        revokes: It revokes a lease inside a transaction, which visits all keys of the lease. If the
            transaction then fails, the keys remain, so a client can cause that work repeatedly.
        parts: The number of compares and operations in its transactions, and of the keys that they
            may take.
        is_long: It exceeds the lowest --txn-ops-max, so a node may reject it.
        implicit_bytes: The most that it can store beyond the keys and values that it contains.
    """

    writes: bool = True
    needs_space: bool = False
    reads: bool = False
    is_heavy: bool = False
    revokes: bool = False
    parts: int = 0
    is_long: bool = False
    implicit_bytes: int = 0

    @property
    def must_be_alone(self) -> bool:
        """Whether the write must be the only operation in its request.

        All operations of a request are applied without a pause. If a request had a thousand that
        each read or copy a lot of data, it would block the node for seconds and use gigabytes.
        A long transaction is alone because the gateway can only reject a request as a whole.
        """
        return self.reads or self.is_heavy or self.is_long


def classify_txn(txn: TxnBody) -> WriteFlags:
    """Return what a transaction may do."""
    writes = False
    needs_space = False
    reads = False
    is_heavy = False
    revokes = False
    implicit_bytes = 0
    take_limit = 0
    parts = list(txn.parts())
    for part in parts:
        if isinstance(part, TxnCompare):
            is_heavy |= part.end is not None and part.target != "present"
        elif part.kind.route == "read":
            # The result of `lock_queue` is small, and is computed when the transaction is applied.
            reads |= type(part) is not ops.LockQueue
        else:
            writes = True
            needs_space |= part.kind.needs_space
            is_heavy |= type(part) is ops.DeleteRange or copies_values(part)
            revokes |= type(part) is ops.LeaseRevoke
            implicit_bytes = max(implicit_bytes, max_implicit_bytes(part))
            if type(part) is ops.Take:
                reads = True
                take_limit = max(take_limit, part.limit)
    count = len(parts) + take_limit
    return WriteFlags(
        writes, needs_space, reads, is_heavy, revokes, count, txn.is_long(), implicit_bytes
    )


def estimate_part_count(data: bytes) -> int:
    """Estimate how many compares and operations fit into data that could not be parsed."""
    return min(len(data), MAX_MESSAGE_BYTES) // _BYTES_PER_SMALL_PART


def copies_values(op: Operation) -> bool:
    """Return whether an operation writes values that it reads from the store."""
    return type(op) is ops.Copy or (type(op) is ops.Put and op.ignore_value)


def max_implicit_bytes(op: Operation) -> int:
    """Return the most that an operation can store beyond the keys and values that it contains."""
    if copies_values(op):
        return MAX_IMPLICIT_COPY_BYTES
    if type(op) is ops.Take:
        return MAX_IMPLICIT_TAKE_BYTES
    return MAX_IMPLICIT_DELETE_BYTES if type(op) in (ops.DeleteRange, ops.LeaseRevoke) else 0


def pack_txn(txn: TxnBody) -> bytes:
    """Encode a transaction as the `body` of `ops.Txn`, or of its read-only form `ops.ReadTxn`."""
    compares = [compare.to_wire() for compare in txn.compares]
    return pack((compares, _branch_to_wire(txn.then), _branch_to_wire(txn.otherwise)))


def _branch_to_wire(branch: tuple[Operation | TxnBody, ...]) -> list[RawOp]:
    operations = [ops.Txn(pack_txn(op)) if isinstance(op, TxnBody) else op for op in branch]
    return [op.to_wire() for op in operations]


def decode_txn(body: bytes, validator: Validator, max_length: int | None = None) -> TxnBody:
    """Parse and validate the body of a transaction.

    Args:
        body: The encoded body, which is untrusted.
        validator: Supplies the limits and the feature level.
        max_length: Replaces the validator's `txn_ops_max`.

    Raises:
        InvalidRequestError: The body is malformed or too large, or one of its parts is invalid.
    """
    return _Parser(validator, max_length or validator.limits.txn_ops_max).parse(body, depth=1)


class _Parser:
    """Parses one transaction, and limits its total size across all nested transactions."""

    def __init__(self, validator: Validator, max_length: int) -> None:
        self._validator = validator
        self._level = validator.level
        self._compare_count = 0
        self._op_count = 0
        self._max_length = max_length

    def parse(self, body: bytes, depth: int) -> TxnBody:
        compares, then, otherwise = _unpack_body(body, self._max_length)
        self._compare_count += len(compares)
        self._op_count += len(then) + len(otherwise)
        if max(self._compare_count, self._op_count) > MAX_TXN_PARTS:
            message = (
                f"transaction and its nested transactions have more than {MAX_TXN_PARTS} "
                f"conditions or more than {MAX_TXN_PARTS} operations in total"
            )
            raise InvalidRequestError(Code.TXN_TOO_LARGE, message)
        if depth > MAX_TXN_DEPTH:
            message = f"transaction is nested more than {MAX_TXN_DEPTH} levels deep"
            raise InvalidRequestError(Code.TXN_TOO_LARGE, message)
        return TxnBody(
            compares=tuple([_parse_compare(raw, self._level) for raw in compares]),
            then=tuple([self._parse_operation(raw, depth) for raw in then]),
            otherwise=tuple([self._parse_operation(raw, depth) for raw in otherwise]),
        )

    def _parse_operation(self, raw: RawOp, depth: int) -> Operation | TxnBody:
        op = self._validator.parse(raw)
        kind = op.kind
        if kind.txn_level is None or kind.txn_level > self._level:
            raise _not_allowed_error(f"operation {kind.name}", kind.txn_level)
        if type(op) is ops.List:
            op.check()
        elif type(op) is ops.DeleteRange:
            check_range(op.start, op.end)
        for argument in _RESTRICTED_ARGUMENTS[kind.name]:
            is_allowed = argument.txn_level is not None and argument.txn_level <= self._level
            if not is_allowed and _is_set(raw, argument):
                feature = f"argument `{argument.name}` of {kind.name}"
                raise _not_allowed_error(feature, argument.txn_level)
        return self.parse(op.body, depth + 1) if type(op) is ops.Txn else op


def _is_set(raw: RawOp, argument: Argument) -> bool:
    """Return whether an argument is given. An empty one counts, unless that is its default."""
    value = ops.explicit_arguments(raw).get(argument.name)
    return value is not None and bool(value or value != argument.default)


def _not_allowed_error(feature: str, txn_level: int | None) -> InvalidRequestError:
    if txn_level is None:
        # A later release may allow it, and must then give the same code below that level.
        message = f"{feature} is not allowed in a transaction; use it in a separate request"
        return InvalidRequestError(Code.UNSUPPORTED, message)
    return FeatureLevelError(f"{feature} in a transaction")


def _unpack_body(body: bytes, max_length: int) -> tuple[tuple[Any, ...], ...]:
    """Decode a body into its three arrays, with bounded memory."""
    max_arrays = _ARRAYS_PER_OPERATION * max_length
    # Every array takes at least one byte, so a short body cannot exceed the limit.
    list_hook = ArrayLimit(max_arrays).count_array if len(body) > max_arrays else None
    try:
        arrays = unpack(
            body,
            use_list=False,
            list_hook=list_hook,
            max_array_len=max_length,
            max_map_len=0,
            max_ext_len=0,
            object_hook=reject_type,
            ext_hook=reject_type,
        )
    except UnpackError as error:
        if _has_oversized_array(body, max_length):
            raise _too_long_error(max_length) from error
        raise _wrong_shape_error(max_length) from error
    if type(arrays) is not tuple or list(map(type, arrays)) != [tuple, tuple, tuple]:
        raise _wrong_shape_error(max_length)
    return arrays


def _too_long_error(max_length: int) -> InvalidRequestError:
    return InvalidRequestError(
        Code.TXN_TOO_LARGE,
        f"transaction has more than {max_length} conditions, or more than "
        f"{max_length} operations in one branch",
    )


def _wrong_shape_error(max_length: int) -> InvalidRequestError:
    return InvalidRequestError(
        Code.BAD_REQUEST,
        "malformed transaction: expected the MessagePack array [compares, then, else], with at "
        f"most {max_length} items in each list",
    )


def _has_oversized_array(body: bytes, max_length: int) -> bool:
    """Return whether the compares or a branch are too long, without decoding their elements."""
    unpacker = Unpacker(max_buffer_size=len(body) + 1)
    unpacker.feed(body)
    try:
        if unpacker.read_array_header() != 3:
            return False
        for _ in range(3):
            count = unpacker.read_array_header()
            if count > max_length:
                return True
            for _ in range(count):
                unpacker.skip()
    except UNPACK_ERRORS:
        pass
    return False


def _find_operand_type(target: str, relation: object, level: int) -> type:
    """Return a compare's type of operand, or raise if `level` lacks its target or relation."""
    declared_target = TARGETS.get(target)
    declared_relation = RELATIONS.get(relation) if type(relation) is str else None
    if declared_target is None or declared_relation is None:
        message = (
            "unsupported transaction condition; the target must be one of "
            f"{', '.join(TARGETS)}, and the relation one of {' '.join(RELATIONS)}"
        )
        raise InvalidRequestError(Code.UNSUPPORTED, message)
    if declared_target.level > level:
        # Most users meet this target through `put_operation`, and have written no such condition.
        use = ", which delayed and unique jobs need," if target == "present" else ""
        raise FeatureLevelError(f"target `{target}` of a transaction condition{use}")
    if declared_relation.level > level:
        raise FeatureLevelError(f"relation `{relation}` of a transaction condition")
    return declared_target.operand_type


def _parse_compare(raw: Any, level: int) -> TxnCompare:
    try:
        compare = convert(raw, TxnCompare, builtin_types=(bytes,))
    except ValidationError as error:
        # A target from a newer release may have another type of operand, and is not malformed.
        match raw:
            case (str(target), relation, _, _) | (str(target), relation, _, _, _):
                _find_operand_type(target, relation, level)
        message = (
            "malformed transaction condition: expected [target, relation, operand, key] or "
            "[target, relation, operand, start, end], where the operand is a byte string or a "
            f"non-negative integer, and keys have at most {_MAX_COMPARE_KEY_BYTES} bytes"
        )
        raise InvalidRequestError(Code.BAD_REQUEST, message) from error
    operand_type = _find_operand_type(compare.target, compare.relation, level)
    if type(compare.operand) is not operand_type:
        expected = "a byte string" if operand_type is bytes else "a non-negative integer"
        message = f"in a transaction condition, `{compare.target}` must be compared with {expected}"
        raise InvalidRequestError(Code.BAD_REQUEST, message)
    if compare.end is not None:
        check_range(compare.key, compare.end)
    elif not raw[-1]:  # The key is empty, or the end of the range is nil.
        message = "a transaction condition requires a non-empty key or a key range"
        raise InvalidRequestError(Code.BAD_REQUEST, message)
    return compare

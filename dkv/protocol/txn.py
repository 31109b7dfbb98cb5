"""The body of a transaction: read and check it, and tell what it asks of a node.

    body      msgpack [compares, then, else]
    compare   [target, relation, operand, key] or [target, relation, operand, start, end]

The branches have operations as messages have them, so a nested transaction is a body within a body.
A body is a bin because then a message stays flat, and only transactions pay for these checks.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.limits import (
    INT_MAX,
    KIB,
    MAX_MESSAGE_BYTES,
    MAX_TXN_DEPTH,
    MAX_TXN_LIST_LENGTH,
    MAX_TXN_PARTS,
)
from dkv.packing import UNPACK_ERRORS, Unpacker, UnpackError, pack, unpack
from dkv.protocol.frames import ArrayLimit, RawOp, refuse_type
from dkv.protocol.operations import InvalidRequestError, check_range
from dkv.protocol.validation import Validator

TARGETS: dict[str, Any] = {"value": bytes} | dict.fromkeys(
    ("version", "created", "revision", "lease", "count"), int
)
RELATIONS = ("=", "!=", "<", ">")
READS = frozenset(("get", "list"))
_GROWING = frozenset(("put", "add", "copy"))
_ALLOWED = READS | _GROWING | {"delete", "delete_range", "grant", "revoke", "txn"}
_ARRAYS_MAX = 1_024
_SMALL_BYTES = 1 * KIB  # it cannot have more arrays than that
_KEY_BYTES_MAX = 4 * KIB + 1
_KEEP_VALUE = 6  # its place in a put
_SHAPE = (
    f"a transaction is msgpack [compares, then, else], with at most {MAX_TXN_LIST_LENGTH} of each"
)
_TOO_LARGE = (
    f"a transaction has at most {MAX_TXN_LIST_LENGTH} compares, {MAX_TXN_LIST_LENGTH} operations per "
    f"branch, {MAX_TXN_PARTS} of each with nested ones, and {MAX_TXN_DEPTH} levels"
)


class Txn(NamedTuple):
    """A transaction. In its branches a nested one is `("txn", Txn)`."""

    compares: tuple[RawOp, ...]
    then: tuple[RawOp, ...]
    otherwise: tuple[RawOp, ...]

    def parts(self) -> Iterator[RawOp]:
        """Yield all compares and operations, those of nested transactions in place of these."""
        yield from self.compares
        for op in self.then + self.otherwise:
            if op[0] == "txn":
                yield from op[1].parts()
            else:
                yield op


class WriteFlags(NamedTuple):
    """What a write may do, whichever branch is taken. `grows`: write a value. `is_heavy`: visit
    thousands of keys, or write a value that it does not carry, although it has only a few bytes.
    `revokes`: visit the keys of a lease and then be refused, so that it can do so again.
    `parts`: how many compares and operations its transactions have."""

    writes: bool = True
    needs_space: bool = False
    reads: bool = False
    is_heavy: bool = False
    revokes: bool = False
    parts: int = 0

    @property
    def must_be_alone(self) -> bool:
        """Whether it must be the only operation of a request. A request is applied and answered as
        a whole, so a thousand of these would take seconds and gigabytes."""
        return self.reads or self.is_heavy


def classify_txn(txn: Txn) -> WriteFlags:
    """Return the traits of a transaction."""
    writes = grows = reads = is_heavy = revokes = False
    parts = list(txn.parts())
    for part in parts:
        name = part[0]
        if name in TARGETS:
            is_heavy |= len(part) == 5
        elif name in READS:
            reads = True
        else:
            writes = True
            grows |= name in _GROWING
            is_heavy |= name == "delete_range" or copies(part)
            revokes |= name == "revoke"
    return WriteFlags(writes, grows, reads, is_heavy, revokes, len(parts))


def estimate_part_count(packed: bytes) -> int:
    """About how many compares and operations these bytes can hold, if they cannot be counted."""
    return min(len(packed), MAX_MESSAGE_BYTES) // 12


def copies(op: RawOp) -> bool:
    """Whether an operation writes values that it reads from the store."""
    return op[0] == "copy" or (len(op) > _KEEP_VALUE and op[0] == "put" and bool(op[_KEEP_VALUE]))


def pack_txn(txn: Txn) -> bytes:
    """Return the body of a transaction."""
    branches = [
        [("txn", pack_txn(op[1])) if op[0] == "txn" else op for op in ops] for ops in txn[1:]
    ]
    return pack((txn.compares, *branches))


def read_txn(body: bytes, checker: Validator) -> Txn:
    """Read a body from untrusted bytes. Raises `InvalidRequestError`."""
    return _read(body, checker, 1, [0, 0])


def _read(body: bytes, checker: Validator, depth: int, counts: list[int]) -> Txn:
    """`counts` are the compares and operations that were read so far."""
    compares, then, otherwise = _unpack(body)
    counts[0] += len(compares)
    counts[1] += len(then) + len(otherwise)
    if max(counts) > MAX_TXN_PARTS or depth > MAX_TXN_DEPTH:
        raise InvalidRequestError(Code.TXN_TOO_LARGE, _TOO_LARGE)
    for compare in compares:
        _check_compare(compare)
    ops = [*then, *otherwise]
    for place, op in enumerate(ops):
        name = checker.check(op).name
        if name == "txn":
            ops[place] = name, _read(op[1], checker, depth + 1, counts)
        elif name != "put":
            _check_inside(op)
    return Txn(compares, tuple(ops[: len(then)]), tuple(ops[len(then) :]))


def _unpack(body: bytes) -> tuple[Any, Any, Any]:
    hook = ArrayLimit(_ARRAYS_MAX).array if len(body) > _SMALL_BYTES else None
    try:
        found = unpack(
            body,
            use_list=False,
            list_hook=hook,
            max_array_len=MAX_TXN_LIST_LENGTH,
            max_map_len=0,
            max_ext_len=0,
            object_hook=refuse_type,
            ext_hook=refuse_type,
        )
    except UnpackError as error:
        if _has_long_list(body):
            raise InvalidRequestError(Code.TXN_TOO_LARGE, _TOO_LARGE) from error
        raise InvalidRequestError(Code.BAD_REQUEST, _SHAPE) from error
    if type(found) is not tuple or [*map(type, found)] != [tuple] * 3:
        raise InvalidRequestError(Code.BAD_REQUEST, _SHAPE)
    return found


def _has_long_list(body: bytes) -> bool:
    """Whether the compares or a branch exceed their limit. This creates none of their values."""
    unpacker = Unpacker(max_buffer_size=len(body) + 1)
    unpacker.feed(body)
    try:
        for _ in range(3 if unpacker.read_array_header() == 3 else 0):
            count = unpacker.read_array_header()
            if count > MAX_TXN_LIST_LENGTH:
                return True
            for _ in range(count):
                unpacker.skip()
    except UNPACK_ERRORS:
        pass
    return False


def _check_compare(compare: Any) -> None:
    if type(compare) is not tuple or len(compare) not in (4, 5) or type(compare[0]) is not str:
        message = (
            "a compare is [target, relation, operand, key], or has start and end instead of key"
        )
        raise InvalidRequestError(Code.BAD_REQUEST, message)
    target, relation, operand, *keys = compare
    if target not in TARGETS or relation not in RELATIONS:
        message = f"a compare has one of {', '.join(TARGETS)}, and one of {' '.join(RELATIONS)}"
        raise InvalidRequestError(Code.UNSUPPORTED, message)
    if type(operand) is not TARGETS[target] or (target != "value" and not 0 <= operand <= INT_MAX):
        kind = "a bin" if target == "value" else "an integer that is not negative"
        raise InvalidRequestError(Code.BAD_REQUEST, f"`{target}` must be compared with {kind}")
    for key in keys:
        if type(key) is not bytes or len(key) > _KEY_BYTES_MAX or keys == [b""]:
            raise InvalidRequestError(
                Code.BAD_REQUEST, "a compare needs a key, or start and end, as bins"
            )
    if len(keys) == 2:
        check_range(*keys)


def _check_inside(op: RawOp) -> None:
    """Refuse what an operation may do only outside a transaction."""
    name = op[0]
    if name not in _ALLOWED:
        raise InvalidRequestError(Code.BAD_REQUEST, f"{name} cannot be part of a transaction")
    if name in ("list", "delete_range"):
        start, end, limit, token = (*op, None, None, None, None)[1:5]  # `named_arguments` is slow
        check_range(start or b"", end or b"")
        if token or (name == "delete_range" and limit):
            message = "in a transaction, list has no `token` and delete_range has no `limit`"
            raise InvalidRequestError(Code.BAD_REQUEST, message)

"""The packed answer of a state machine to a request: sessions remember it, gateways make replies of
it.

An answer is the array [errors, revision, results], in the order in which a reply has them, so that
a gateway can copy the bytes. `errors` is None, or has an `OperationError` for each refused
operation, whose result is None. `revision` is the store's. The answers to writes are compared
between replicas, so they have codes and numbers but no sentences.
"""

from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.packing import pack, unpack_fast

NIL = 0xC0  # msgpack's None: the second byte of an answer without errors
_ONE_ERROR = 0x91  # an array of one


class OperationFailure(NamedTuple):
    """A refused operation. `place` None: the whole request. `message` may be said only of reads.
    `key_revision` is the key's after `condition_failed`; after `compacted` it is the first revision
    that can be watched. `at` is the place in a transaction's branch."""

    index: int | None
    code: int
    key_revision: int = 0
    message: str = ""
    txn_index: int | None = None


class OperationRejectedError(Exception):
    """An operation is refused, and has changed nothing."""

    def __init__(self, code: Code, key_revision: int = 0) -> None:
        super().__init__(code)
        self.code = code
        self.key_revision = key_revision
        self.txn_index: int | None = None

    def error(self, place: int | None) -> tuple[Any, ...]:
        """Return the fields of its `OperationError`."""
        known = place, int(self.code), self.key_revision
        return known if self.txn_index is None else (*known, "", self.txn_index)

    def pack_response(self, revision: int) -> bytes:
        """Pack the refusal of a request that has only this operation."""
        return pack(((self.error(None),), revision, (None,)))


class Response(NamedTuple):
    errors: tuple[OperationFailure, ...]
    revision: int
    results: tuple[Any, ...]


def pack_response(revision: int, results: tuple[Any, ...]) -> bytes:
    """Pack an answer without errors."""
    return pack((None, revision, results))


def pack_rejection(code: Code, revision: int, message: str = "", count: int = 1) -> bytes:
    """Pack the refusal of a whole request of `count` operations."""
    error = (None, int(code), 0, message) if message else (None, int(code), 0)
    return pack(((error,), revision, (None,) * count))


def is_rejection(packed: bytes) -> bool:
    """Whether the whole request was refused: its only error has no place."""
    return packed[1] == _ONE_ERROR and packed[3] == NIL


def unpack_response(packed: bytes) -> Response:
    errors, revision, results = unpack_fast(packed, use_list=False)
    return Response(tuple(OperationFailure(*error) for error in errors or ()), revision, results)

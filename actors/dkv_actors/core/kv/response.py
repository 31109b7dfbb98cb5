"""The codec for the state machine's responses.

A response is the msgpack array `[errors, revision, results]`. Replies in the client protocol have
these fields in the same order, so a node can forward the bytes without decoding them. `errors` is
nil if every operation succeeded.

Responses to writes are cached in client sessions for retries, so they are replicated state and must
be identical on all members. They therefore carry error codes but no error messages, whose wording
could differ between releases.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.msgpack import encode

from dkv._errors import Code
from dkv._packing import unpack_fast

_MSGPACK_NIL = 0xC0
_MSGPACK_ARRAY_OF_ONE = 0x91

# Byte offsets in a packed response. The second is that of the first error's `op_index`, provided
# that the error list has a one-byte msgpack header (at most 15 errors).
_ERRORS_OFFSET = 1
_FIRST_ERROR_INDEX_OFFSET = 3


class OperationFailure(NamedTuple):
    """One element of a response's error list.

    Attributes:
        op_index: The failed operation's index in its request, or None if the whole request failed.
        code: A `Code` value.
        mod_revision: For `CONDITION_FAILED`, the key's revision. For `COMPACTED`, the first
            revision that can be watched.
        message: An explanation. Always empty for writes.
        txn_index: For a transaction, the failed operation's index in the executed branch.
    """

    op_index: int | None
    code: int
    mod_revision: int = 0
    message: str = ""
    txn_index: int | None = None

    def to_wire(self) -> tuple[object, ...]:
        """Return the array to serialize, which omits unused optional fields."""
        if self.txn_index is not None:
            return self
        required = (self.op_index, self.code, self.mod_revision)
        return (*required, self.message) if self.message else required


class OperationRejectedError(Exception):
    """An operation was rejected and had no effect. The attributes are as in `OperationFailure`."""

    def __init__(self, code: Code, mod_revision: int = 0) -> None:
        super().__init__(code)
        self.code = code
        self.mod_revision = mod_revision
        self.txn_index: int | None = None

    def to_failure(self, op_index: int | None) -> OperationFailure:
        """Describe this error as the failure of the operation at `op_index`."""
        return OperationFailure(op_index, self.code, self.mod_revision, txn_index=self.txn_index)

    def pack_response(self, revision: int) -> bytes:
        """Serialize the response to a request that consists of only the rejected operation."""
        return pack_response(revision, [None], [self.to_failure(None)])


class DecodedResponse(NamedTuple):
    """A decoded response.

    Attributes:
        errors: The failures, in the order of their operations.
        revision: The store's revision after the request, or the revision that a read observed.
        results: One result per operation, as in docs/protocol.md. None for a failed operation.
    """

    errors: tuple[OperationFailure, ...]
    revision: int
    results: tuple[Any, ...]


def pack_response(
    revision: int, results: Sequence[object], errors: Sequence[OperationFailure] = ()
) -> bytes:
    """Serialize a response. The arguments are the attributes of `DecodedResponse`."""
    wire_errors = [error.to_wire() for error in errors] if errors else None
    return encode((wire_errors, revision, results))


def pack_get_response(
    revision: int, results: list[object], errors: list[OperationFailure]
) -> bytes:
    """Serialize the response to a batch of `get` operations."""
    wire_errors = None
    if errors:
        # Unlike other failures, these include their message even if it is empty.
        wire_errors = [
            (error.op_index, error.code, error.mod_revision, error.message) for error in errors
        ]
    return encode((wire_errors, revision, results))


def pack_rejection(code: Code, revision: int, message: str = "", count: int = 1) -> bytes:
    """Serialize a response that rejects a whole request.

    Args:
        code: The reason for the rejection.
        revision: The store's current revision.
        message: An explanation. It must be empty for writes.
        count: The number of operations in the request.

    Returns:
        The packed response.
    """
    return pack_response(revision, [None] * count, [OperationFailure(None, code, message=message)])


def has_errors(packed: bytes) -> bool:
    """Return whether a packed response reports any failure, without decoding it."""
    return packed[_ERRORS_OFFSET] != _MSGPACK_NIL


def is_rejection(packed: bytes) -> bool:
    """Return whether a packed response rejects the whole request, without decoding it."""
    return (
        packed[_ERRORS_OFFSET] == _MSGPACK_ARRAY_OF_ONE
        and packed[_FIRST_ERROR_INDEX_OFFSET] == _MSGPACK_NIL
    )


def is_unfinished(packed: bytes) -> bool:
    """Return whether the last operations of a write request were deferred to a later entry."""
    return has_errors(packed) and unpack_response(packed).errors[-1].code == Code.DEFERRED


def unpack_response(packed: bytes) -> DecodedResponse:
    """Decode a response that this module has serialized. Arrays become tuples."""
    errors, revision, results = unpack_fast(packed, use_list=False)
    return DecodedResponse(
        tuple(OperationFailure(*error) for error in errors or ()), revision, results
    )

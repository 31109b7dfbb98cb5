"""Parses a node's reply frames into one outcome per operation."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from dkv._protocol.frames import read_replies


class GetResult(NamedTuple):
    """The result of a get, with the field names of the protocol."""

    value: bytes
    mod_revision: int
    create_revision: int
    version: int
    author: str
    timestamp_ms: int
    lease: int


class Outcome(NamedTuple):
    """The result or error of one operation.

    Attributes:
        result: The result as it is on the wire.
        error: The error as it is on the wire, or None if the operation succeeded.
        revision: The store's revision.
        lag_ms: How stale the node may be, if the reply states it.
    """

    result: Any
    error: dict[str, Any] | None
    revision: int
    lag_ms: int | None = None

    @property
    def ok(self) -> bool:
        return self.error is None

    @property
    def code(self) -> str:
        return "ok" if self.error is None else self.error["code"]

    @property
    def error_message(self) -> str:
        """The text of the error."""
        assert self.error is not None
        return str(self.error["message"])

    @property
    def applied(self) -> str:
        """Whether the operation took effect: "yes", "no" or "unknown"."""
        return "yes" if self.error is None else self.error["applied"]

    @property
    def item(self) -> Any:
        """The `GetResult` of a successful get, or None if the key does not exist."""
        assert self.ok, self.error
        assert not isinstance(self.result, int), "a get has received the result of a write"
        return self.result and GetResult(*self.result)


def parse_outcomes(frame: bytes) -> Iterator[tuple[int, int | None, Outcome]]:
    """Yield (request id, operation index, outcome) for each operation in a reply frame.

    The index is None if the whole request was rejected. A progress notice yields nothing.
    """
    for reply in read_replies(frame):
        errors = {error.get("op_index"): error for error in reply.errors or ()}
        if None in errors:
            yield reply.id, None, Outcome(None, errors[None], reply.revision, reply.lag_ms)
            continue
        for index, result in enumerate(reply.results, reply.op_index):
            error = errors.get(index)
            yield reply.id, index, Outcome(result, error, reply.revision, reply.lag_ms)

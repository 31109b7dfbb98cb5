"""What a client is told of one operation, read from the frames that a node sends."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from dkv.protocol.frames import read_replies


class GetResult(NamedTuple):
    """What a get returns of a key, by the names in the table of operations."""

    value: bytes
    key_revision: int
    created: int
    version: int
    author: str
    wall: int
    lease: int


class Outcome(NamedTuple):
    """`error` is None if the operation succeeded."""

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
    def applied(self) -> str:
        return "yes" if self.error is None else self.error["applied"]

    @property
    def item(self) -> Any:
        """What a get has found, or None if the key is absent. The get must have succeeded."""
        assert self.ok, self.error
        return self.result and GetResult(*self.result)


def parse_outcomes(frame: bytes) -> Iterator[tuple[int, int | None, Outcome]]:
    """Yield (message id, place, outcome) of each operation in a node's frame. The place is None if
    the whole message was refused."""
    for reply in read_replies(frame):
        errors = {error.get("place"): error for error in reply.errors or ()}
        if None in errors:
            yield reply.id, None, Outcome(None, errors[None], reply.revision, reply.lag_ms)
            continue
        for place, result in enumerate(reply.results, reply.place):
            error = errors.get(place)
            yield reply.id, place, Outcome(result, error, reply.revision, reply.lag_ms)

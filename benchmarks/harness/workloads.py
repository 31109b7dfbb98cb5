"""The works that all stores are measured with, their keys and value, and the result of one run."""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

KEYS = 10_000
VALUE = b"dkv bench value " * 16
VALUE_BYTES = len(VALUE)
_CONNECTIONS = 8


class Work(NamedTuple):
    """A closed loop with `outstanding` pending requests. Each answer is followed by the next
    request."""

    operation: str  # "put" or "get"
    outstanding: int
    level: str = "linearizable"  # of a get
    pipelined: bool = False  # operations that are ready at the same time share a message
    connections: int = 0  # 0: eight, or one for fewer than eight outstanding
    at_follower: bool = False  # otherwise at the leader

    @property
    def name(self) -> str:
        marks = {
            "serializable": self.level != "linearizable",
            "pipelined": self.pipelined,
            f"c{self.connections}": self.connections,
            "follower": self.at_follower,
        }
        return "/".join([f"{self.operation}@{self.outstanding}", *filter(marks.get, marks)])

    @property
    def lines(self) -> int:
        """The number of connections."""
        return self.connections or (1 if self.outstanding < _CONNECTIONS else _CONNECTIONS)


WORKS = (
    Work("put", 1),
    Work("get", 1),
    Work("put", 1, at_follower=True),
    Work("get", 1, at_follower=True),
    Work("put", 64),
    Work("put", 256),
    Work("put", 64, connections=64),
    Work("get", 64),
)
FURTHER_WORKS = (  # on request
    Work("get", 256),
    Work("get", 64, connections=64),
    Work("get", 64, "serializable"),
    Work("put", 64, at_follower=True),
    Work("put", 256, pipelined=True),
    Work("get", 256, pipelined=True),
)


def warmup_s(seconds: float) -> float:
    """Return how long a load runs before the `seconds` that are measured."""
    return min(seconds / 4, 1.0)


class Measured(NamedTuple):
    """The result of one run. Waits are in milliseconds. `answered` includes the warm-up."""

    operations: int
    seconds: float
    p50_ms: float
    p90_ms: float
    p99_ms: float
    max_ms: float
    errors: int
    answered: int

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds

    def record(self) -> dict[str, Any]:
        facts = {name: round(value, 4) for name, value in self._asdict().items()}
        return facts | {"per_second": round(self.per_second, 1)}


def measured(
    client: str, waits_s: Iterable[float], seconds: float, errors: int, answered: int
) -> Measured:
    """Compute the result from the waits of the measured operations. ValueError: none was
    answered."""
    waits_ms = sorted(w * 1000 for w in waits_s)
    if not waits_ms:
        raise ValueError(f"{client}: nothing was answered in {seconds:.1f} s ({errors} errors)")
    p50, p90, p99 = (percentile(waits_ms, share) for share in (0.5, 0.9, 0.99))
    return Measured(len(waits_ms), seconds, p50, p90, p99, waits_ms[-1], errors, answered)


def percentile(ordered: list[float], share: float) -> float:
    """Return the lowest value that a `share` (0 to 1) of all values do not exceed."""
    return ordered[max(math.ceil(share * len(ordered)) - 1, 0)]


def key(number: int) -> bytes:
    """Return a key of 16 bytes."""
    return b"bench/%010d" % number


def scattered(turn: int, keys: int = KEYS) -> int:
    """Return the key number of a turn. All keys occur, in an order that no cache likes."""
    return turn * 7919 % keys

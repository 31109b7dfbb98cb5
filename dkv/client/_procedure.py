"""Logic that takes several requests, written once for both clients.

A procedure is a generator. It yields the calls that it needs next, and the client sends it their
results, so it does no I/O itself. Procedures call each other with `yield from`.
A `KeyboardInterrupt` during a call is raised at that `yield`.
"""

from collections.abc import Generator, Sequence
from typing import Any

from dkv._errors import RequestError
from dkv.client._engine.calls import CallSpec

type Procedure[T] = Generator[Sequence[CallSpec[Any]], Sequence[Any], T]
# Stay well below a node's limit of 32,768 concurrent requests from all clients.
MAX_CALLS_IN_FLIGHT = 4_096


def call_all[T](requests: Sequence[CallSpec[T]]) -> Procedure[Sequence[T]]:
    """Make several calls at once, and return their results, or raise the first one's error."""
    results: list[T] = []
    for start in range(0, len(requests), MAX_CALLS_IN_FLIGHT):
        for result in (yield requests[start : start + MAX_CALLS_IN_FLIGHT]):
            if isinstance(result, RequestError):
                raise result
            results.append(result)
    return results


def call[T](request: CallSpec[T]) -> Procedure[T]:
    """Make one call, and return its result."""
    (result,) = yield from call_all([request])
    return result

"""Logic that takes several requests, written once for both clients.

A procedure is a generator. It yields the calls that it needs next, and the client sends it their
results, so it does no I/O itself. Procedures call each other with `yield from`.
"""

from collections.abc import Generator, Sequence
from typing import Any, TypeVar

from dkv._errors import RequestError
from dkv.client._engine.calls import CallSpec

T = TypeVar("T")
Procedure = Generator[Sequence[CallSpec[Any]], Sequence[Any], T]


def call_all(requests: Sequence[CallSpec[T]]) -> Procedure[Sequence[T]]:
    """Make several calls at once, and return their results, or raise the first one's error."""
    results = (yield requests) if requests else ()
    for result in results:
        if isinstance(result, RequestError):
            raise result
    return results


def call(request: CallSpec[T]) -> Procedure[T]:
    """Make one call, and return its result."""
    (result,) = yield from call_all([request])
    return result

"""Pipeline: many calls of a `Client` at once, each with its own result or error."""

from collections.abc import Callable, Iterable
from typing import Any, Generic, Self, TypeVar

from dkv.client import calls
from dkv.client.calls import CallSpec, Key
from dkv.client.deprecation import deprecated_keyword
from dkv.client.grouping import MAX_GROUP_BYTES, MAX_GROUP_CALLS, CallResult, DoneCallback
from dkv.client.results import Deleted, Item, Written
from dkv.client.txn import Compare, Do, Outcome, transact
from dkv.errors import RequestError

T = TypeVar("T")
_MAX_IN_FLIGHT = 4_096  # a node accepts 32,768 requests at a time, from all its clients

BeginCall = Callable[[CallSpec[Any], DoneCallback], int]  # returns the bytes of the call
RunUntil = Callable[
    [Callable[[], bool]], None
]  # sends the collected calls; returns when that is true


class PendingResult(Generic[T]):
    """The result or error of one call of a pipeline, which may not be known yet."""

    def __init__(self, request: CallSpec[T], run: RunUntil) -> None:
        self._parse = request.parse
        self._run = run
        self._response: CallResult | None = None
        self._error: RequestError | None = None

    @property
    def is_known(self) -> bool:
        """Whether `result` returns or raises without waiting."""
        return self._response is not None or self._error is not None

    def result(self) -> T:
        """Wait for the call. Returns or raises what the same method of `Client` would."""
        if not self.is_known:
            self._run(lambda: self.is_known)
        if self._error is not None:
            raise self._error
        assert self._response is not None
        return self._parse(self._response)

    def _complete(self, response: CallResult | None, error: RequestError | None) -> None:
        self._response = response
        self._error = error


class Pipeline:
    """Made by `Client.pipeline`:

        with kv.pipeline() as many:
            for key, value in pairs:
                many.put(key, value)
        for outcome in many.results():
            ...

    A call returns at once, unless 4,096 calls have no result yet: then it waits. Its `timeout`
    begins when the method is called. Leaving the block waits until every call has a result or
    error.

    This is not a transaction: nothing is rolled back, and calls may execute in any order. If one
    must come after another, wait for the `result()` of the first. If the block raises an exception
    it does not wait, and calls that were started may still be executed.

    Only one thread may use a pipeline. Other threads may use the client meanwhile.
    """

    def __init__(self, begin: BeginCall, run: RunUntil, consistency: str) -> None:
        self._begin = begin
        self._run = run
        self._consistency = consistency
        self._results: list[PendingResult[Any]] = []
        self._completed_count = (
            0  # how many are known; written only by the thread that drives the engine
        )
        self._buffered_calls = 0
        self._buffered_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *_error: object) -> None:
        if exc_type is None:
            self.wait()

    def put(self, key: Key, value: Key, *, expected: int | None = None) -> PendingResult[Written]:
        """Start a `Client.put`."""
        return self._start(calls.put(key, value, expected))

    @deprecated_keyword("level", "consistency")
    def get(self, key: Key, *, consistency: str | None = None) -> PendingResult[Item | None]:
        """Start a `Client.get`."""
        return self._start(calls.get(key, consistency or self._consistency))

    def delete(self, key: Key, *, expected: int | None = None) -> PendingResult[Deleted]:
        """Start a `Client.delete`."""
        return self._start(calls.delete(key, expected))

    def delete_range(
        self, start: Key, end: Key = b"", *, limit: int | None = None
    ) -> PendingResult[Deleted]:
        """Start a `Client.delete_range`."""
        return self._start(calls.delete_range(start, end, limit))

    def add(self, key: Key, by: int = 1) -> PendingResult[int]:
        """Start a `Client.add`."""
        return self._start(calls.add(key, by))

    def txn(
        self, when: Iterable[Compare] = (), then: Iterable[Do] = (), otherwise: Iterable[Do] = ()
    ) -> PendingResult[Outcome]:
        """Start a `Client.txn`."""
        return self._start(transact(Do.txn(when, then, otherwise), self._consistency))

    def wait(self) -> None:
        """Wait until every call has a result or error."""
        self._send(0)

    def results(self) -> list[Any]:
        """Wait for all calls. Returns, in their order, the result of each, or its `RequestError` as
        a value."""
        self.wait()
        return [pending._error or pending.result() for pending in self._results]

    def _start(self, request: CallSpec[T]) -> PendingResult[T]:
        pending = PendingResult(request, self._run)

        def done(response: CallResult | None, error: RequestError | None) -> None:
            if not pending.is_known:
                self._completed_count += 1
                pending._complete(response, error)

        self._buffered_bytes += self._begin(request, done)
        self._results.append(pending)
        self._buffered_calls += 1
        if self._buffered_calls >= MAX_GROUP_CALLS or self._buffered_bytes >= MAX_GROUP_BYTES:
            self._send(_MAX_IN_FLIGHT)
        return pending

    def _send(self, max_in_flight: int) -> None:
        self._buffered_calls = self._buffered_bytes = 0
        self._run(lambda: len(self._results) - self._completed_count <= max_in_flight)

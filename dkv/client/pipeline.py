"""Pipeline: many calls of a `Client` at once, each with its own result or error."""

from collections.abc import Callable, Iterable
from typing import Any, Generic, Self, TypeVar

from dkv.client import calls
from dkv.client.calls import CallSpec, Key
from dkv.client.grouping import GROUP_BYTES, GROUP_CALLS, Answer, Done
from dkv.client.results import Deleted, Item, Written
from dkv.client.txn import Compare, Do, Outcome, transact
from dkv.errors import RequestError

T = TypeVar("T")
_UNDER_WAY_MAX = 4_096  # a node accepts 32,768 requests at a time, from all its clients

Begin = Callable[[CallSpec[Any], Done], int]  # returns the bytes of the call
Run = Callable[[Callable[[], bool]], None]  # sends the collected calls; returns when that is true


class PendingResult(Generic[T]):
    """The result or error of one call of a pipeline, which may not be known yet."""

    def __init__(self, request: CallSpec[T], run: Run) -> None:
        self._read = request.read
        self._run = run
        self._answer: Answer | None = None
        self._error: RequestError | None = None

    @property
    def is_known(self) -> bool:
        """Whether `result` returns or raises without waiting."""
        return self._answer is not None or self._error is not None

    def result(self) -> T:
        """Wait for the call. Returns or raises what the same method of `Client` would."""
        if not self.is_known:
            self._run(lambda: self.is_known)
        if self._error is not None:
            raise self._error
        assert self._answer is not None
        return self._read(self._answer)

    def _settle(self, answer: Answer | None, error: RequestError | None) -> None:
        self._answer = answer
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

    def __init__(self, begin: Begin, run: Run, read_level: str) -> None:
        self._begin = begin
        self._run = run
        self._read_level = read_level
        self._results: list[PendingResult[Any]] = []
        self._known = 0  # how many are known; written only by the thread that drives the engine
        self._calls_held = 0
        self._bytes_held = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None:
            self.wait()

    def put(self, key: Key, value: Key, *, expected: int | None = None) -> PendingResult[Written]:
        """Start a `Client.put`."""
        return self._start(calls.put(key, value, expected))

    def get(self, key: Key, *, level: str | None = None) -> PendingResult[Item | None]:
        """Start a `Client.get`."""
        return self._start(calls.get(key, level or self._read_level))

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
        return self._start(transact(Do.txn(when, then, otherwise), self._read_level))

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

        def done(answer: Answer | None, error: RequestError | None) -> None:
            if not pending.is_known:
                self._known += 1
                pending._settle(answer, error)

        self._bytes_held += self._begin(request, done)
        self._results.append(pending)
        self._calls_held += 1
        if self._calls_held >= GROUP_CALLS or self._bytes_held >= GROUP_BYTES:
            self._send(_UNDER_WAY_MAX)
        return pending

    def _send(self, under_way_max: int) -> None:
        self._calls_held = self._bytes_held = 0
        self._run(lambda: len(self._results) - self._known <= under_way_max)

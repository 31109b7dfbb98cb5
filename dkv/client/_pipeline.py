"""Concurrent calls for the synchronous client, each with its own result or error."""

import warnings
from collections.abc import Callable, Iterable
from typing import Any, NoReturn, Self

from dkv._errors import RequestError
from dkv._protocol.results import Item
from dkv.client._engine import calls
from dkv.client._engine.calls import OMITTED, CallSpec, Key
from dkv.client._engine.grouping import MAX_GROUP_BYTES, MAX_GROUP_CALLS, CallResult, DoneCallback
from dkv.client._plans import copies
from dkv.client._procedure import MAX_CALLS_IN_FLIGHT, Procedure
from dkv.client._results import Deleted, Outcome, Written
from dkv.client._txn import Compare, Do, transact

# Queues a call, and returns its encoded size in bytes.
BeginCall = Callable[[CallSpec[Any], DoneCallback], int]
# Sends the queued calls, and blocks until the predicate is true.
RunUntil = Callable[[Callable[[], bool]], None]
# Runs a procedure to its end, with a timeout for each request.
RunProcedure = Callable[[Procedure[None], float | None], None]


class _UnreadError:
    """Warns if it is discarded before the application has seen the error of a call."""

    def __init__(self, error: RequestError) -> None:
        self.is_read = False
        self._message = (
            f"a call in a dkv pipeline failed unnoticed: {error}; check its `result()`, or the "
            "pipeline's `results()`"
        )

    def __del__(self) -> None:
        if not self.is_read:
            warnings.warn(self._message, RuntimeWarning, stacklevel=2)


class PendingResult[T]:
    """The future result of one call in a `Pipeline`."""

    def __init__(self, request: CallSpec[T], run: RunUntil) -> None:
        self._parse = request.parse
        self._run = run
        self._response: CallResult | None = None
        self._error: RequestError | None = None
        self._unread: _UnreadError | None = None

    def __bool__(self) -> NoReturn:
        raise TypeError("a pending result cannot be used as a boolean; test its `result()`")

    def done(self) -> bool:
        """Return whether the call has completed, so that `result` does not block."""
        return self._response is not None or self._error is not None

    def result(self) -> T:
        """Wait for the call to complete.

        Returns:
            What the `Client` method of the same name would return.

        Raises:
            RequestError: The call failed.
        """
        if not self.done():
            self._run(self.done)
        if error := self._read_error():
            raise error
        assert self._response is not None
        return self._parse(self._response)

    def _complete(self, response: CallResult | None, error: RequestError | None) -> None:
        self._response = response
        self._error = error
        if error is not None:
            self._unread = _UnreadError(error)

    def _read_error(self) -> RequestError | None:
        if self._unread is not None:
            self._unread.is_read = True
        return self._error


class Pipeline:
    """A batch of concurrent calls, returned by `Client.pipeline`.

    For example::

        with kv.pipeline() as pipeline:
            for key, value in pairs:
                pipeline.put(key, value)
        for result in pipeline.results():
            ...

    Each method returns immediately, unless 4,096 calls are already in flight. A call's timeout
    starts when its method is called, but it may not be sent until you leave the block or wait for a
    result. Leaving the block waits for all calls. If the block raises an exception, it does not
    wait, and calls that were started may still be executed.

    A failed call does not raise an exception until you ask for its result. If you never do, it
    causes a `RuntimeWarning`.

    A pipeline is not a transaction: nothing is rolled back, and calls may execute in any order. To
    order two calls, wait for the `result()` of the first.

    Only one thread may use a pipeline, but other threads may use the client at the same time.
    """

    def __init__(
        self, begin: BeginCall, run: RunUntil, run_procedure: RunProcedure, consistency: str
    ) -> None:
        self._run_procedure = run_procedure
        self._begin = begin
        self._run = run
        self._consistency = consistency
        self._results: list[PendingResult[Any]] = []
        # This needs no lock: only the thread that currently polls the client's sockets updates it.
        self._completed_count = 0
        self._unsent_count = 0
        self._buffered_calls = 0
        self._buffered_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *_error: object) -> None:
        if exc_type is None:
            self.wait()

    def put(
        self, key: Key, value: Key, *, expected: int = OMITTED, timeout: float | None = None
    ) -> PendingResult[Written]:
        """Start a `Client.put`.

        Args:
            key: The key.
            value: The new value.
            expected: Write only if the key has this `mod_revision`, or with 0, does not exist.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The pending result.
        """
        return self._start(calls.put(key, value, expected), timeout)

    def get(
        self, key: Key, *, consistency: str | None = None, timeout: float | None = None
    ) -> PendingResult[Item | None]:
        """Start a `Client.get`.

        Args:
            key: The key.
            consistency: "linearizable", or "serializable" (may be stale). Default: the client's.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The pending item, which is None if the key does not exist.
        """
        return self._start(calls.get(key, consistency or self._consistency), timeout)

    def delete(
        self, key: Key, *, expected: int = OMITTED, timeout: float | None = None
    ) -> PendingResult[Deleted]:
        """Start a `Client.delete`.

        Args:
            key: The key.
            expected: Delete only if the key has this `mod_revision`.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The pending result.
        """
        return self._start(calls.delete(key, expected), timeout)

    def add(self, key: Key, by: int = 1, *, timeout: float | None = None) -> PendingResult[int]:
        """Start a `Client.add`.

        Args:
            key: The counter's key.
            by: The amount to add, which may be negative.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The pending new value.
        """
        return self._start(calls.add(key, by), timeout)

    def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Do] = (),
        otherwise: Iterable[Do] = (),
        *,
        timeout: float | None = None,
    ) -> PendingResult[Outcome]:
        """Start a `Client.txn`. With `Do.copy`, this first waits for its check.

        Args:
            when: The conditions, built with `If`.
            then: The operations to execute if all conditions hold, built with `Do`.
            otherwise: The operations to execute if any condition fails.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The pending outcome.
        """
        transaction = Do.txn(when, then, otherwise)
        request = transact(transaction, self._consistency)
        if transaction._copies:
            try:
                self._run_procedure(copies.check(transaction._copies), timeout)
            except RequestError as error:
                return self._fail(request, error)
        return self._start(request, timeout)

    def wait(self) -> None:
        """Wait until every call has a result or error."""
        self._send(0)

    def results(self) -> list[Any]:
        """Wait for all calls to complete.

        Returns:
            The results, in the order of the calls. A failed call contributes its `RequestError`,
            which is returned instead of raised.
        """
        self.wait()
        return [pending._read_error() or pending.result() for pending in self._results]

    def _start[T](self, request: CallSpec[T], timeout: float | None) -> PendingResult[T]:
        if timeout is not None:
            request = request.with_timeout(timeout)
        pending = PendingResult(request, self._run)

        def done(response: CallResult | None, error: RequestError | None) -> None:
            if not pending.done():
                self._completed_count += 1
                pending._complete(response, error)

        self._buffered_bytes += self._begin(request, done)
        self._results.append(pending)
        self._buffered_calls += 1
        # Send as soon as the buffered calls fill one message.
        if self._buffered_calls >= MAX_GROUP_CALLS or self._buffered_bytes >= MAX_GROUP_BYTES:
            self._send(MAX_CALLS_IN_FLIGHT)
        return pending

    def _fail[T](self, request: CallSpec[T], error: RequestError) -> PendingResult[T]:
        """Add a call that has failed before it could be sent."""
        pending = PendingResult(request, self._run)
        pending._complete(None, error)
        self._results.append(pending)
        self._unsent_count += 1
        return pending

    def _send(self, max_in_flight: int) -> None:
        self._buffered_calls = 0
        self._buffered_bytes = 0
        started_count = len(self._results) - self._unsent_count
        self._run(lambda: started_count - self._completed_count <= max_in_flight)

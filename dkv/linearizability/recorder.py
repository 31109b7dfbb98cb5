"""Clients that record each operation in a history, to be checked afterwards.

An answer is recorded as an observation, and so is a condition that failed. A definite refusal is
not recorded. Any other error means that the operation may still happen.

    recorder = Recorder(client, number=3)
    recorder.put(b"k", b"v")
    write_line(recorder.history[0])

Each method returns the operation as it was recorded, or None if there is nothing to record. Times
are nanoseconds of this machine's monotonic clock, so histories of one machine can be merged.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dkv.client import calls
from dkv.client.async_client import AsyncClient
from dkv.client.calls import CallSpec
from dkv.client.grouping import CallResult
from dkv.client.sync_client import Client
from dkv.errors import ConditionFailed, Rejected, RequestError
from dkv.linearizability.operation import Operation


class _Attempt:
    """One operation, from before it is sent until its outcome is known."""

    def __init__(self, operation: Operation, ask: CallSpec[Any]) -> None:
        self.operation = operation._replace(call=time.monotonic_ns())
        self.ask: CallSpec[CallResult] = CallSpec(ask.op, lambda answer: answer)
        self.found: Operation | None = None  # what there is to record

    def answered(self, answer: CallResult) -> None:
        o, (result, revision, node) = self.operation, answer
        fields: dict[str, Any] = {"store": revision, "node": node}
        if o.op == "get":
            fields |= dict(zip(("out", "revision"), result or (None, 0), strict=False))
        elif o.op == "delete":
            fields |= {"found": result > 0, "revision": result or None}
        else:
            fields["revision"] = result
        self.found = o._replace(ret=time.monotonic_ns(), **fields)

    def refused(self, error: RequestError) -> None:
        """A definite refusal changed nothing. If a condition failed, it tells the key's
        revision."""
        if isinstance(error, ConditionFailed):
            ret = time.monotonic_ns()
            self.found = self.operation._replace(ret=ret, ok=False, revision=error.key_revision)
        elif not isinstance(error, Rejected):
            self.lost()

    def lost(self) -> None:
        """A write may have happened, or may still happen. A read is not recorded."""
        self.found = self.operation if self.operation.op != "get" else None


class _Book:
    """What both recorders share. `errors` has the errors of operations that did not succeed."""

    def __init__(self, number: int | str) -> None:
        self.history: list[Operation] = []
        self.errors: list[RequestError] = []
        self._number = number

    def _blank(self, op: str, key: bytes, **fields: Any) -> Operation:
        return Operation(op, key, 0, None, client=self._number, **fields)

    def _get(self, key: bytes) -> _Attempt:
        return _Attempt(self._blank("get", key), calls.get(key, "linearizable"))

    def _put(self, key: bytes, value: bytes, expected: int | None) -> _Attempt:
        op = "put" if expected is None else "cap"
        blank = self._blank(op, key, value=value, expected=expected)
        return _Attempt(blank, calls.put(key, value, expected))

    def _delete(self, key: bytes, expected: int | None) -> _Attempt:
        blank = self._blank("delete", key, expected=expected)
        return _Attempt(blank, calls.delete(key, expected))

    @contextmanager
    def _recording(self, attempt: _Attempt) -> Iterator[None]:
        """Record the attempt when it ends. Any other exception, such as an interruption, leaves its
        outcome unknown."""
        try:
            yield
        except RequestError as error:
            attempt.refused(error)
            self.errors.append(error)
        except BaseException:
            attempt.lost()
            raise
        finally:
            if attempt.found is not None:
                self.history.append(attempt.found)


class Recorder(_Book):
    """Records the operations of a `Client`, which only one thread may use."""

    def __init__(self, client: Client, number: int | str = 0) -> None:
        super().__init__(number)
        self._client = client

    def get(self, key: bytes) -> Operation | None:
        return self._run(self._get(key))

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> Operation | None:
        return self._run(self._put(key, value, expected))

    def delete(self, key: bytes, expected: int | None = None) -> Operation | None:
        return self._run(self._delete(key, expected))

    def _run(self, attempt: _Attempt) -> Operation | None:
        with self._recording(attempt):
            attempt.answered(self._client._call(attempt.ask))
        return attempt.found


class AsyncRecorder(_Book):
    """Records the operations of an `AsyncClient`."""

    def __init__(self, client: AsyncClient, number: int | str = 0) -> None:
        super().__init__(number)
        self._client = client

    async def get(self, key: bytes) -> Operation | None:
        return await self._run(self._get(key))

    async def put(self, key: bytes, value: bytes, expected: int | None = None) -> Operation | None:
        return await self._run(self._put(key, value, expected))

    async def delete(self, key: bytes, expected: int | None = None) -> Operation | None:
        return await self._run(self._delete(key, expected))

    async def _run(self, attempt: _Attempt) -> Operation | None:
        with self._recording(attempt):
            attempt.answered(await self._client._call(attempt.ask))
        return attempt.found


def merged(*books: _Book) -> Iterator[Operation]:
    """Return the operations of several recorders in the order in which they began."""
    return iter(sorted((o for book in books for o in book.history), key=lambda o: o.call))

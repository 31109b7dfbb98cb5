"""Clients that record each operation in a history, to be checked afterwards.

Successes and failed conditions are recorded with their responses. Other rejected requests had no
effect and are omitted. After any other error, a write is recorded with an unknown outcome.

    recorder = Recorder(client, number=3)  # `number` identifies the client in the history.
    recorder.put(b"k", b"v")
    write_line(recorder.history[0])

Each method returns the operation as it was recorded, or None if there is nothing to record. Times
are nanoseconds of this machine's monotonic clock, so histories of one machine can be merged.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dkv._errors import ConditionFailed, Rejected, RequestError
from dkv.client._async_client import AsyncClient
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from dkv.client._sync_client import Client
from dkv_services.check.linearizability.operation import RecordedOp


class _PendingOperation:
    """One operation, from before it is sent until its outcome is known."""

    def __init__(self, operation: RecordedOp, spec: CallSpec[Any]) -> None:
        self.operation = operation._replace(call_time=time.perf_counter_ns())
        # Send the same request, but keep the raw response, which has the store's revision.
        self.spec: CallSpec[CallResult] = CallSpec(spec.op, lambda response: response)
        self.outcome: RecordedOp | None = None  # None if nothing is to be added to the history.

    def record_result(self, response: CallResult) -> None:
        result = response.result
        operation = self.operation._replace(
            return_time=time.perf_counter_ns(), store_revision=response.revision, node=response.node
        )
        if operation.op == "get":
            value, revision, *_ = result or (None, 0)
            self.outcome = operation._replace(read_value=value, revision=revision)
        elif operation.op == "delete":
            self.outcome = operation._replace(found=result > 0, revision=result or None)
        else:
            self.outcome = operation._replace(revision=result)

    def record_error(self, error: RequestError) -> None:
        """Record a failed condition or an unknown outcome, and ignore other rejections."""
        if isinstance(error, ConditionFailed):
            return_time = time.perf_counter_ns()
            self.outcome = self.operation._replace(
                return_time=return_time, ok=False, revision=error.mod_revision
            )
        elif not isinstance(error, Rejected):
            self.record_unknown()

    def record_unknown(self) -> None:
        """Record a write as possibly applied. A read without a response carries no information."""
        self.outcome = self.operation if self.operation.op != "get" else None


class _BaseRecorder:
    """The state shared by both recorders.

    Attributes:
        history: The recorded operations.
        errors: The errors of failed operations, which are collected instead of raised.
    """

    def __init__(self, number: int | str) -> None:
        self.history: list[RecordedOp] = []
        self.errors: list[RequestError] = []
        self._client_id = number

    def _new_operation(self, op: str, key: bytes, **fields: Any) -> RecordedOp:
        return RecordedOp(op, key, 0, None, client=self._client_id, **fields)

    def _get(self, key: bytes) -> _PendingOperation:
        return _PendingOperation(self._new_operation("get", key), calls.get(key, "linearizable"))

    def _put(self, key: bytes, value: bytes, expected: int | None) -> _PendingOperation:
        op = "put" if expected is None else "cap"  # "cap": compare the revision, then put.
        operation = self._new_operation(op, key, value=value, expected=expected)
        return _PendingOperation(operation, calls.put(key, value, _as_argument(expected)))

    def _delete(self, key: bytes, expected: int | None) -> _PendingOperation:
        operation = self._new_operation("delete", key, expected=expected)
        return _PendingOperation(operation, calls.delete(key, _as_argument(expected)))

    @contextmanager
    def _recording(self, attempt: _PendingOperation) -> Iterator[None]:
        """Add the attempt to the history on exit. An interruption leaves its outcome unknown."""
        try:
            yield
        except RequestError as error:
            attempt.record_error(error)
            self.errors.append(error)
        except BaseException:
            attempt.record_unknown()
            raise
        finally:
            if attempt.outcome is not None:
                self.history.append(attempt.outcome)


class Recorder(_BaseRecorder):
    """Records the operations of a `Client`, which only one thread may use."""

    def __init__(self, client: Client, number: int | str = 0) -> None:
        super().__init__(number)
        self._client = client

    def get(self, key: bytes) -> RecordedOp | None:
        """Perform and record a linearizable read."""
        return self._run(self._get(key))

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> RecordedOp | None:
        """Perform and record a put, optionally conditional on the revision `expected`."""
        return self._run(self._put(key, value, expected))

    def delete(self, key: bytes, expected: int | None = None) -> RecordedOp | None:
        """Perform and record a delete, optionally conditional on the revision `expected`."""
        return self._run(self._delete(key, expected))

    def _run(self, attempt: _PendingOperation) -> RecordedOp | None:
        with self._recording(attempt):
            attempt.record_result(self._client._call(attempt.spec))
        return attempt.outcome


class AsyncRecorder(_BaseRecorder):
    """Records the operations of an `AsyncClient`."""

    def __init__(self, client: AsyncClient, number: int | str = 0) -> None:
        super().__init__(number)
        self._client = client

    async def get(self, key: bytes) -> RecordedOp | None:
        """Perform and record a linearizable read."""
        return await self._run(self._get(key))

    async def put(self, key: bytes, value: bytes, expected: int | None = None) -> RecordedOp | None:
        """Perform and record a put, optionally conditional on the revision `expected`."""
        return await self._run(self._put(key, value, expected))

    async def delete(self, key: bytes, expected: int | None = None) -> RecordedOp | None:
        """Perform and record a delete, optionally conditional on the revision `expected`."""
        return await self._run(self._delete(key, expected))

    async def _run(self, attempt: _PendingOperation) -> RecordedOp | None:
        with self._recording(attempt):
            attempt.record_result(await self._client._call(attempt.spec))
        return attempt.outcome


def merge_histories(*recorders: _BaseRecorder) -> Iterator[RecordedOp]:
    """Return the operations of several recorders in the order in which they began."""
    return iter(
        sorted(
            (op for recorder in recorders for op in recorder.history), key=lambda op: op.call_time
        )
    )


def _as_argument(expected: int | None) -> int:
    return calls.OMITTED if expected is None else expected

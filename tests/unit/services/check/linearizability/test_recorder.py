"""Tests how each outcome of a call is recorded in the history.

The last argument of `request_error` states whether the request was applied.
"""

from collections.abc import Callable

import pytest

from dkv._errors import Code, RequestError, request_error
from dkv.client._engine.grouping import CallResult
from dkv_services.check.linearizability import RecordedOp
from dkv_services.check.linearizability.recorder import _BaseRecorder, _PendingOperation

ATTEMPTS: dict[str, Callable[[_BaseRecorder], _PendingOperation]] = {
    "get": lambda recorder: recorder._get(b"k"),
    "put": lambda recorder: recorder._put(b"k", b"v", None),
    "cap": lambda recorder: recorder._put(b"k", b"v", 4),  # "cap" is compare-and-put.
    "delete": lambda recorder: recorder._delete(b"k", 4),
}


def record_call(
    op: str, error: BaseException | None = None, result: object = None
) -> list[RecordedOp]:
    recorder = _BaseRecorder("me")
    attempt = ATTEMPTS[op](recorder)
    try:
        with recorder._recording(attempt):
            if error is not None:
                raise error
            attempt.record_result(CallResult(result, revision=9, node="n2"))
    except KeyboardInterrupt:
        pass
    assert recorder.errors == ([error] if isinstance(error, RequestError) else [])
    return recorder.history


def test_response_fields_are_recorded() -> None:
    (get,) = record_call("get", result=(b"x", 7, 1, 1, "anna", 0))
    assert (get.read_value, get.revision, get.store_revision, get.node) == (b"x", 7, 9, "n2")
    (absent,) = record_call("get")
    assert (absent.read_value, absent.revision) == (None, 0)
    (put,) = record_call("cap", result=9)
    assert (put.op, put.expected, put.ok, put.revision) == ("cap", 4, True, 9)
    (delete,) = record_call("delete", result=9)
    assert (delete.found, delete.revision) == (True, 9)
    (noop_delete,) = record_call("delete", result=0)
    assert (noop_delete.found, noop_delete.revision) == (False, None)
    assert all(
        o.return_time is not None and o.return_time >= o.call_time for o in (get, put, delete)
    )


@pytest.mark.parametrize("op", ["cap", "delete"])
def test_failed_condition_has_known_outcome(op: str) -> None:
    error = request_error(Code.CONDITION_FAILED, "", "no")
    error.mod_revision = 6
    (operation,) = record_call(op, error)
    assert (operation.ok, operation.revision, operation.is_known) == (False, 6, True)


@pytest.mark.parametrize("op", ATTEMPTS)
def test_rejected_request_is_not_recorded(op: str) -> None:
    assert record_call(op, request_error(Code.NO_LEADER, "", "no")) == []


@pytest.mark.parametrize(
    "error", [request_error(Code.TIMEOUT, "", "unknown"), KeyboardInterrupt()], ids=str
)
def test_write_with_unknown_outcome_has_no_return_time(error: BaseException) -> None:
    assert record_call("get", error) == []
    for op in ("put", "cap", "delete"):
        (operation,) = record_call(op, error)
        assert (operation.return_time, operation.ok, operation.client) == (None, True, "me")

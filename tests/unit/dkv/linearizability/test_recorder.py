"""Recording: what each outcome of a call leaves in a history."""

from collections.abc import Callable

import pytest

from dkv.errors import Code, RequestError, request_error
from dkv.linearizability import Operation
from dkv.linearizability.recorder import _Attempt, _Book

MAKE: dict[str, Callable[[_Book], _Attempt]] = {
    "get": lambda book: book._get(b"k"),
    "put": lambda book: book._put(b"k", b"v", None),
    "cap": lambda book: book._put(b"k", b"v", 4),
    "delete": lambda book: book._delete(b"k", 4),
}


def recorded(op: str, error: BaseException | None = None, result: object = None) -> list[Operation]:
    book = _Book("me")
    attempt = MAKE[op](book)
    try:
        with book._recording(attempt):
            if error is not None:
                raise error
            attempt.answered((result, 9, "n2"))
    except KeyboardInterrupt:
        pass
    assert book.errors == ([error] if isinstance(error, RequestError) else [])
    return book.history


def test_an_answer_is_recorded_with_what_it_shows() -> None:
    (get,) = recorded("get", result=(b"x", 7, 1, 1, "anna", 0))
    assert (get.out, get.revision, get.store, get.node) == (b"x", 7, 9, "n2")
    (absent,) = recorded("get")
    assert (absent.out, absent.revision) == (None, 0)
    (put,) = recorded("cap", result=9)
    assert (put.op, put.expected, put.ok, put.revision) == ("cap", 4, True, 9)
    (gone,) = recorded("delete", result=9)
    assert (gone.found, gone.revision) == (True, 9)
    (nothing,) = recorded("delete", result=0)
    assert (nothing.found, nothing.revision) == (False, None)
    assert all(o.ret is not None and o.ret >= o.call for o in (get, put, gone))


@pytest.mark.parametrize("op", ["cap", "delete"])
def test_a_failed_condition_is_recorded_as_an_answer(op: str) -> None:
    error = request_error(Code.CONDITION_FAILED, "", "no")
    error.key_revision = 6  # type: ignore[attr-defined]
    (found,) = recorded(op, error)
    assert (found.ok, found.revision, found.is_known) == (False, 6, True)


@pytest.mark.parametrize("op", MAKE)
def test_a_definite_refusal_is_not_recorded(op: str) -> None:
    assert recorded(op, request_error(Code.NO_LEADER, "", "no")) == []


@pytest.mark.parametrize(
    "error", [request_error(Code.TIMEOUT, "", "unknown"), KeyboardInterrupt()], ids=str
)
def test_a_write_with_an_unknown_outcome_is_recorded_without_an_end(error: BaseException) -> None:
    assert recorded("get", error) == []
    for op in ("put", "cap", "delete"):
        (found,) = recorded(op, error)
        assert (found.ret, found.ok, found.client) == (None, True, "me")

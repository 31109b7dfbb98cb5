"""Checks of an application's arguments, and of how its functions have ended."""

import inspect
from collections.abc import Callable
from functools import partial
from types import CodeType, TracebackType
from typing import Any

from dkv.client import Code, Invalid


def check_count(name: str, count: int) -> None:
    """Raise `Invalid` unless an argument is a positive integer."""
    if isinstance(count, bool) or not isinstance(count, int) or count < 1:
        raise Invalid(Code.BAD_REQUEST, f"`{name}` is {count!r}; pass a positive integer")


def check_seconds(name: str, seconds: float) -> None:
    """Raise `Invalid` unless an argument is a non-negative number."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds >= 0:
        raise Invalid(
            Code.BAD_REQUEST, f"`{name}` is {seconds!r}; pass a non-negative number of seconds"
        )


def to_exc_info(
    error: BaseException,
) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """Return an error as `exc_info`. `logging` would ignore the error itself if it is falsy."""
    return type(error), error, error.__traceback__


def check_has_run(function: Callable[..., Any], result: object) -> None:
    """Make sure that a call has done its work, instead of only creating a coroutine or generator.

    Args:
        function: The application's handler or function.
        result: What it has returned, after any `await`.

    Raises:
        TypeError: The result is an unfinished coroutine or async generator, or the function's own
            unfinished generator. Other generators, such as that of `Executor.map`, may merely hold
            the results of finished work.
    """
    if inspect.iscoroutine(result) and result.cr_frame:
        result.close()  # Avoids Python's warning about the same mistake.
        raise TypeError(
            f"{result.__qualname__}() returned a coroutine that nobody awaits, so its body has not "
            "run; add the `await`, and use the recipe's Async class if you do not already"
        )
    if (inspect.isasyncgen(result) and result.ag_frame) or (
        inspect.isgenerator(result) and result.gi_frame and _has_code(function, result.gi_code)
    ):
        raise TypeError(
            f"{result.__qualname__}() returned a generator that nobody iterates, so its body has "
            "not run; remove its `yield`, or pass a function that iterates over it"
        )


def _has_code(function: object, code: CodeType) -> bool:
    """Return whether this is the code of a callable, or of anything that it wraps."""
    return (
        getattr(function, "__code__", None) is code
        or (isinstance(function, partial) and _has_code(function.func, code))
        or (hasattr(function, "__wrapped__") and _has_code(function.__wrapped__, code))
        or (inspect.isfunction(call := type(function).__call__) and _has_code(call, code))
    )

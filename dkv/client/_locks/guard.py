"""`contextmanager` and `asynccontextmanager` for `hold` and `lead`.

Their results are also decorators, which may release the permit as soon as the function returns.
But the body of a coroutine or generator runs only after that, so these versions refuse a function
whose body they cannot protect.
"""

import inspect
from collections.abc import Callable
from contextlib import AsyncContextDecorator, ContextDecorator, asynccontextmanager, contextmanager
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

__all__ = ["async_guard", "guard"]

_Function = Callable[..., Any]


class _Guard(ContextDecorator):
    """Wraps the result of a `contextmanager` function."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __enter__(self) -> Any:
        return self._manager.__enter__()

    def __exit__(self, *error: object) -> Any:
        return self._manager.__exit__(*error)

    def __call__(self, function: _Function) -> Any:
        # contextlib could protect these. But a task that waited for the permit would block the
        # event loop, and with it the task that has to release the permit.
        if any(map(_is_async, _find_bodies(function))):
            raise TypeError(
                f"a blocking lock or election cannot decorate {function!r}, which is asynchronous; "
                "use one of an AsyncClient"
            )
        return _decorate(self._manager, function)


class _AsyncGuard(AsyncContextDecorator):
    """Wraps the result of an `asynccontextmanager` function."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    async def __aenter__(self) -> Any:
        return await self._manager.__aenter__()

    async def __aexit__(self, *error: object) -> Any:
        return await self._manager.__aexit__(*error)

    def __call__(self, function: _Function) -> Any:
        if not any(map(_is_generator, _find_bodies(function))):
            # contextlib awaits only the result of a coroutine function.
            function = _await_result(function)
        return _decorate(self._manager, function)


def _decorate(manager: Callable[[_Function], _Function], function: _Function) -> _Function:
    """Apply contextlib's decorator, or raise `TypeError` if it leaves a generator unprotected."""
    decorated = manager(function)
    # Only another generator can hold the permit between the items.
    if any(map(_is_generator, _find_bodies(function))) and not _is_generator(decorated):
        raise TypeError(
            f"a lock or election cannot decorate the generator function {function!r}, whose body "
            "would run after the release; use a `with` or `async with` block inside it"
        )
    return decorated


def _await_result(function: _Function) -> _Function:
    @wraps(function)
    async def call(*args: object, **kwargs: object) -> object:
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    return call


def _find_bodies(function: _Function) -> tuple[object, object]:
    """Return what a call may run: a function, or the `__call__` method of an object."""
    while isinstance(function, partial | staticmethod):
        function = function.func if isinstance(function, partial) else function.__func__
    return function, type(function).__call__


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _wrap_result(kind: Callable[[Any], object], method: _Function) -> _Function:
    @wraps(method)
    def create(*args: object, **kwargs: object) -> object:
        return kind(method(*args, **kwargs))

    return create


if TYPE_CHECKING:
    # Applications see contextlib's own types, which have no public names.
    guard = contextmanager
    async_guard = asynccontextmanager
else:

    def guard(method):
        """Like `contextmanager`, but refuse to decorate a function that it cannot protect."""
        return _wrap_result(_Guard, contextmanager(method))

    def async_guard(method):
        """Like `asynccontextmanager`, but refuse to decorate a function that it cannot protect."""
        return _wrap_result(_AsyncGuard, asynccontextmanager(method))

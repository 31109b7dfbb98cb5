"""Classify what an application's code raises, which need not be an `Exception`.

`gevent.Timeout`, `pytest.fail` and the panic of a Rust extension derive from `BaseException`, and
the task groups of trio and anyio wrap even Ctrl-C in a `BaseExceptionGroup`. The rules are in the
docstring of `dkv.recipes`.
"""

import asyncio
import inspect
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager

# These libraries are looked up instead of imported. One that is not loaded has raised nothing.
_FOREIGN_CANCELLATIONS = (("greenlet", "GreenletExit"), ("trio", "Cancelled"))


def find_exit(error: BaseException) -> KeyboardInterrupt | SystemExit | None:
    """Return the error, or else the first member of its groups, that asks the program to end."""
    if isinstance(error, Exception):
        return None
    exits = (leaf for leaf in _leaves(error) if isinstance(leaf, KeyboardInterrupt | SystemExit))
    return next(exits, None)


@contextmanager
def ungroup_exit() -> Iterator[None]:
    """Raise a group's `KeyboardInterrupt` or `SystemExit` by itself, as `asyncio.TaskGroup` does.

    Only then does it stop the event loop. All other errors pass unchanged.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        if (member := find_exit(group)) is None or _has_stopped_the_loop(member):
            raise
        raise member from None


def _has_stopped_the_loop(error: BaseException) -> bool:
    """Return whether `asyncio.run` has got this error, and is now cancelling the remaining tasks.

    An exit in one of anyio's child tasks gets there before its group does. Raising it again would
    stop the loop a second time, and so cut short the cleanup of all tasks.
    """
    task, trace = asyncio.current_task(), error.__traceback__
    if task is None or not task.cancelling() or trace is None:
        return False
    return any(frame is trace.tb_frame for frame, _ in traceback.walk_stack(inspect.currentframe()))


def is_failure(error: BaseException) -> bool:
    """Return whether a recipe should log an error of its asyncio task's function, and continue.

    This includes the cancellations of other libraries, which do not stop the event loop.
    """
    return isinstance(error, Exception) or (
        find_exit(error) is None and not isinstance(error, asyncio.CancelledError | GeneratorExit)
    )


def is_orderly_stop(error: BaseException) -> bool:
    """Return whether this is Ctrl-C, a successful exit, or nothing but cancellations."""
    if (member := find_exit(error)) is not None:
        return isinstance(member, KeyboardInterrupt) or member.code in (0, None)
    foreign = [getattr(sys.modules.get(lib), name, ()) for lib, name in _FOREIGN_CANCELLATIONS]
    cancellations = (asyncio.CancelledError, GeneratorExit, *foreign)
    return all(isinstance(leaf, cancellations) for leaf in _leaves(error))


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _leaves(member)
    else:
        yield error

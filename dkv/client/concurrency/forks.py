"""Notify a process's clients after a fork, so that they can reset their state in the child."""

import weakref
from typing import Protocol

from dkv.host.platforms import call_after_fork


class ForkHandler(Protocol):
    """An object with state that a forked child must not use."""

    def after_fork(self) -> None:
        """Discard inherited locks, threads and sockets. This runs before the child's own code."""


_handlers: weakref.WeakSet[ForkHandler] = weakref.WeakSet()
_inherited_objects: list[object] = []


def keep_for_parent(*objects: object) -> None:
    """Keep inherited objects alive in the child, as their finalizers would disturb the parent."""
    _inherited_objects.append(objects)


def register_fork_handler(handler: ForkHandler) -> None:
    """Call `handler.after_fork()` in every forked child, for as long as the handler exists."""
    _handlers.add(handler)


def _run_handlers() -> None:
    for handler in list(_handlers):
        handler.after_fork()


call_after_fork(_run_handlers)

"""Tell the clients of a process when they are in a forked child, so that they can begin anew."""

import os
import weakref
from typing import Protocol


class ForkHandler(Protocol):
    def after_fork(self) -> None:
        """Called in the child before anything else runs there. Locks, threads and sockets are
        copies of the parent's, and must not be used."""


_alive: "weakref.WeakSet[ForkHandler]" = weakref.WeakSet()
_of_parents: list[object] = []


def keep_for_parent(*inherited: object) -> None:
    """Keep a forked child from collecting these objects, which would close or finish them."""
    _of_parents.append(inherited)


def register_fork_handler(client: ForkHandler) -> None:
    """Call `client.forked()` in every forked child, as long as the client exists."""
    _alive.add(client)


def _tell() -> None:
    for client in list(_alive):
        client.after_fork()


os.register_at_fork(after_in_child=_tell)

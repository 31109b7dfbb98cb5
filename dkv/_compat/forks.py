"""Reset a process's clients in a forked child, before they can use the parent's state.

`os.fork` triggers the reset at once. C code, such as uWSGI, can fork without telling Python, so
every way into a client's sockets, threads or mutexes also begins with `notice_fork`. Finalizers and
objects that only have an owner, such as leases, need no reset: they compare `current_process`.
"""

import gc
import weakref
from _thread import RLock
from typing import Protocol

from dkv._compat.process_identity import ProcessIdentity, current_process
from dkv._errors import Code, Rejected
from dkv._host.platforms import call_after_fork, defer_signals

_INTERRUPTED_RESET = (
    "cannot use a dkv client in a signal handler or finaliser that has interrupted its reset after "
    "a fork; make the child's first call before it starts other threads"
)


class ForkHandler(Protocol):
    """An object with state that a forked child must not use."""

    def after_fork(self) -> None:
        """Discard inherited locks, threads and sockets, without blocking or making a call."""


class _Reset:
    """The reset of one process. Each process has its own, so that none inherits a locked mutex."""

    def __init__(self) -> None:
        # Unlike `threading.RLock`, this one is not patched by gevent. Its holder never yields.
        self.mutex = RLock()
        self.is_running = False


_handlers: weakref.WeakSet[ForkHandler] = weakref.WeakSet()
_inherited_objects: list[object] = []
_resets: dict[ProcessIdentity, _Reset] = {}
# The process to which the handlers' state belongs.
_owner_process = current_process()


def keep_for_parent(*objects: object) -> None:
    """Keep inherited objects alive in the child, as their finalizers would disturb the parent."""
    _inherited_objects.append(objects)


def register_fork_handler(handler: ForkHandler) -> None:
    """Call `handler.after_fork()` in every forked child, for as long as the handler exists."""
    notice_fork()  # A fork that preceded the handler must not reset it later.
    _handlers.add(handler)


def notice_fork() -> None:
    """Run the handlers, if the process has forked since they last ran. Other threads wait for that.

    Raises:
        Rejected: The caller has interrupted the handlers on its own thread, and so cannot wait.
    """
    global _owner_process
    process = current_process()
    if process == _owner_process:
        return
    reset = _resets.setdefault(process, _Reset())
    with defer_signals(), reset.mutex:
        if process == _owner_process:
            return
        if reset.is_running:
            raise Rejected(Code.CONNECTION_LOST, _INTERRUPTED_RESET)
        was_collecting = gc.isenabled()
        try:
            gc.disable()  # Like signal handlers, the application's finalizers may use a client.
            reset.is_running = True
            for handler in list(_handlers):
                handler.after_fork()
            # This comes last. After an exception, no client has been used, and all start over.
            _owner_process = process
        finally:
            reset.is_running = False
            if was_collecting:
                gc.enable()


call_after_fork(notice_fork)

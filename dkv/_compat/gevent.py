"""Start threads and wait for them, whether or not gevent has patched the standard library.

Under gevent, a `threading.Thread` is a greenlet. The client's background event loop needs a real
thread. As a greenlet it would share the application's thread, so asyncio would report it as the
running loop everywhere. It also could not renew leases while the application computes.

That thread must not use gevent to wait. Doing so would create a second hub (gevent's event loop),
which can crash the interpreter at exit. The application's greenlets do have to wait through gevent,
so that other greenlets can run. A real thread cannot use gevent's locks and events to wake them, so
`Wakeup` asks their hub to do it.

A program may apply the patches after importing dkv or creating a client, so every function checks
for gevent again.
"""

import _queue
import select
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from dkv._compat.process_identity import current_process
from dkv._host.clock import monotonic_s
from dkv._host.polling import MAX_SLEEP_S, MIN_SLEEP_S, POLL_FUNCTION


def _gevent() -> Any:
    """Return the package gevent if it has patched this process, else None."""
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_anything_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched() else None


def unpatched(module: str, name: str) -> Any:
    """Return an attribute of a standard library module, bypassing gevent's patches."""
    gevent = _gevent()
    if gevent is None:
        return getattr(import_module(module), name)
    return gevent.monkey.get_original(module, name)


thread_id: Callable[[], int] = unpatched("_thread", "get_ident")


def current_thread_or_greenlet() -> object:
    """Return the current greenlet under gevent, and otherwise the current thread's id."""
    gevent = _gevent()
    return gevent.getcurrent() if gevent else thread_id()


def is_hub() -> bool:
    """Return whether the caller runs in gevent's hub, where it cannot wait for a greenlet.

    Signal handlers may run there.
    """
    gevent = _gevent()
    return gevent is not None and gevent.getcurrent() is gevent.get_hub()


def get_poll_function() -> Any:
    """Return the function of `select` with which the caller should wait for descriptors."""
    if _gevent() is None:
        return getattr(select, POLL_FUNCTION)
    if is_hub():
        return unpatched("select", POLL_FUNCTION)
    return getattr(import_module("gevent.select"), POLL_FUNCTION)


# -- starting ------------------------------------------------------------------------------------
def start_thread(work: Callable[[], object]) -> None:
    """Call a function on a new OS thread, which does not keep the program from exiting."""
    unpatched("_thread", "start_new_thread")(work, ())


def keep_hub_alive_until(event: SharedEvent) -> None:
    """Keep gevent's hub running until the event is set.

    Otherwise a program that waits only for a callback from a real thread would get `LoopExit`.
    """
    gevent = _gevent()
    if gevent and gevent.get_hub().main_hub:
        gevent.spawn(event.wait)


def callback_starter(*, daemon: bool = False) -> Callable[[Callable[[], object]], object]:
    """Return a thread-safe function that starts an application callback.

    The callback runs in a new greenlet if the caller of `callback_starter` runs on gevent's main
    hub, and otherwise on a new thread. With `daemon`, that thread does not delay the exit.
    """
    gevent = _gevent()
    # Use only the main hub, because another thread's hub may never run again.
    if gevent and (hub := gevent.get_hub()).main_hub:
        return partial(hub.loop.run_callback_threadsafe, gevent.spawn)
    return partial(_start_callback, daemon=daemon)


def _start_callback(work: Callable[[], object], *, daemon: bool) -> None:
    if _gevent():
        start_thread(work)
    else:
        threading.Thread(target=work, name="dkv callback", daemon=daemon).start()


# -- waiting -------------------------------------------------------------------------------------
class Wakeup:
    """Lets the thread or greenlet that created it sleep until another thread or greenlet wakes it.

    The two sides share no lock. A signal handler could interrupt the sleeper while it holds such a
    lock. The client's event loop would then block in `notify`, and renew no leases until the
    handler returns.
    """

    __slots__ = ("_hub", "_notifications")

    def __init__(self) -> None:
        gevent = _gevent()
        self._hub = gevent.get_hub() if gevent and not is_hub() else None
        self._notifications: Any
        if self._hub is None:
            self._notifications = _queue.SimpleQueue()
        else:
            self._notifications = import_module("gevent.queue").Queue()

    def notify(self) -> None:
        """Wake the sleeper, or make its next `sleep` return immediately."""
        if self._hub is None:
            self._notifications.put(None)
        elif loop := self._hub.loop:  # The hub has no loop once its thread has exited.
            loop.run_callback_threadsafe(self._notifications.put, None)

    def sleep(self, seconds: float = MAX_SLEEP_S) -> None:
        """Sleep until `notify` is called or the timeout expires."""
        with suppress(_queue.Empty):
            self._notifications.get(timeout=max(seconds, MIN_SLEEP_S))


if TYPE_CHECKING:
    _Event = threading.Event
else:
    _Event = unpatched("threading", "Event")


class SharedEvent(_Event):
    """A `threading.Event` that threads and greenlets can share, and that has no lock."""

    def __init__(self) -> None:
        self._flag = False
        # Counting `set` calls lets a waiter return even if the event is cleared before it wakes.
        self._set_count = 0
        self._waiters: list[Wakeup] = []

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return self._flag

    def set(self) -> None:
        """Set the event and wake all waiters."""
        self._flag = True
        self._set_count += 1
        for wakeup in self._waiters.copy():
            wakeup.notify()

    def clear(self) -> None:
        """Reset the event."""
        self._flag = False

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the event is set. Return False if `timeout` seconds pass first."""
        deadline = monotonic_s() + (float("inf") if timeout is None else timeout)
        set_count = self._set_count
        wakeup = Wakeup()
        self._waiters.append(wakeup)
        try:
            while not self.is_set() and self._set_count == set_count:
                if (remaining := deadline - monotonic_s()) <= 0:
                    return False
                wakeup.sleep(min(remaining, MAX_SLEEP_S))
            return True
        finally:
            self._waiters.remove(wakeup)


class LossEvent(SharedEvent):
    """Signals the loss of a lease. It is always set in a forked child, which inherits no lease."""

    def __init__(self) -> None:
        super().__init__()
        self._owner_process = current_process()

    def is_set(self) -> bool:
        """Return whether the event is set, or was created before a fork."""
        return super().is_set() or self._owner_process != current_process()

    def __bool__(self) -> bool:
        """Let `if permit.lost:` mean what it says."""
        return self.is_set()

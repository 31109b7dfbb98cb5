"""Start threads and wait for them, whether or not gevent has patched the standard library.

With gevent, a `threading.Thread` is a greenlet. The client's event loop needs a real thread: as a
greenlet it would be the running loop of the whole application, and would renew no lease while the
application computes. That thread must not wait by means of gevent, because a second hub can crash
the interpreter at its end. A greenlet that waits must let the others run, but another thread
cannot use gevent's locks and events to wake it.

A program may patch after it has imported dkv, or has made a client. So each function looks anew.
"""

import _queue
import select
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

MAX_SLEEP_S = 1.0  # a waiting thread checks its state this often, even if no other thread wakes it


def _gevent() -> Any:
    """Return the package gevent if it has patched this process, else None."""
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_anything_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched() else None


def unpatched(module: str, name: str) -> Any:
    """Return something of the standard library as it is without gevent."""
    gevent = _gevent()
    if gevent is None:
        return getattr(import_module(module), name)
    return gevent.monkey.get_original(module, name)


thread_id: Callable[[], int] = unpatched("_thread", "get_ident")


def current_thread_or_greenlet() -> object:
    """Return what identifies the present greenlet, or without gevent the present thread."""
    gevent = _gevent()
    return gevent.getcurrent() if gevent else thread_id()


def is_hub() -> bool:
    """Whether gevent's hub is the caller, as in a signal handler. It can wait for no greenlet."""
    gevent = _gevent()
    return gevent is not None and gevent.getcurrent() is gevent.get_hub()


def get_poll_factory() -> "Callable[[], select.poll]":
    """Return the `select.poll` with which the caller should wait for descriptors."""
    if _gevent() is None:
        return select.poll
    factory: Callable[[], select.poll] = (
        unpatched("select", "poll") if is_hub() else import_module("gevent.select").poll
    )
    return factory


# -- starting ------------------------------------------------------------------------------------
def start_thread(work: Callable[[], object]) -> None:
    """Call a function on a new real thread, for which the program's end does not wait."""
    unpatched("_thread", "start_new_thread")(work, ())


def keep_hub_alive_until(event: "SharedEvent") -> None:
    """Tell gevent that a real thread may start a callback until then. Otherwise a program that
    waits only for that callback would get a `LoopExit`."""
    gevent = _gevent()
    if gevent and gevent.get_hub().main_hub:
        gevent.spawn(event.wait)


def callback_starter() -> Callable[[Callable[[], object]], object]:
    """Return a function with which any thread starts a callback of the caller's application: in a
    greenlet beside the caller if gevent runs that, else on a thread of its own."""
    gevent = _gevent()
    if gevent and (hub := gevent.get_hub()).main_hub:  # the hub of another thread may never run
        return partial(hub.loop.run_callback_threadsafe, gevent.spawn)
    return _start_callback


def _start_callback(work: Callable[[], object]) -> None:
    if _gevent():
        start_thread(work)
    else:
        threading.Thread(target=work, name="dkv on_lost", daemon=False).start()


# -- waiting -------------------------------------------------------------------------------------
class Wakeup:
    """The thread or greenlet that has made it sleeps on it, and any other one wakes it.

    They share no lock. A signal handler may interrupt the sleeper anywhere, and a lock that it held
    then would block the client's event loop and all renewals."""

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
        if self._hub is None:
            self._notifications.put(None)
        elif loop := self._hub.loop:  # else its thread has ended
            loop.run_callback_threadsafe(self._notifications.put, None)

    def sleep(self, seconds: float = MAX_SLEEP_S) -> None:
        """Sleep until it is rung, unless it was rung before."""
        with suppress(_queue.Empty):
            self._notifications.get(timeout=seconds)


if TYPE_CHECKING:
    _Event = threading.Event
else:
    _Event = unpatched("threading", "Event")


class SharedEvent(_Event):
    """A `threading.Event` that threads and greenlets can share, and that has no lock."""

    def __init__(self) -> None:
        self._flag = False
        self._set_count = 0  # a waiter also returns if the event is cleared before it wakes
        self._waiters: list[Wakeup] = []

    def is_set(self) -> bool:
        return self._flag

    def set(self) -> None:
        self._flag = True
        self._set_count += 1
        for wakeup in self._waiters.copy():
            wakeup.notify()

    def clear(self) -> None:
        self._flag = False

    def wait(self, timeout: float | None = None) -> bool:
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        set_count = self._set_count
        wakeup = Wakeup()
        self._waiters.append(wakeup)
        try:
            while not self._flag and self._set_count == set_count:
                if (remaining := deadline - time.monotonic()) <= 0:
                    return False
                wakeup.sleep(min(remaining, MAX_SLEEP_S))
            return True
        finally:
            self._waiters.remove(wakeup)

"""Let the readers of a bucket wait out its temporary failures.

obstore's own retries are silent, do not cover the body of a listing, and cannot tell an overloaded
server from a wrong address. So they are kept short, and the long wait is here.
"""

import threading
import time
from collections.abc import Callable, Iterator

from dkv_services.backup.object_store import StorageBusyError, StorageUnreachableError

MAX_OUTAGE_S = 180
_MAX_PAUSE_S = 8
_NOTICE_INTERVAL_S = 30


class OutageWaiter:
    """Repeats the failed reads from one server.

    Only the thread that has created it waits. A background thread would keep the process from
    exiting after Ctrl-C.

    Args:
        notify: Is told about each wait. If it is None, nothing is waited for.
    """

    def __init__(self, notify: Callable[[str], None] | None) -> None:
        self._notify = notify
        self._thread = threading.current_thread()
        self._has_reached_server = False

    def persist[T](self, attempt: Callable[[], Iterator[T]]) -> Iterator[T]:
        """Yield the items of `attempt`, which is called again after a temporary failure.

        Each call must continue after the items of the earlier ones. One that has yielded any is
        always repeated, and at once.

        Raises:
            StorageUnreachableError: There has been no progress for `MAX_OUTAGE_S`, or the server
                has never been reached, so that its address may be wrong.
        """
        outage = None
        while True:
            has_progressed = False
            try:
                for item in attempt():
                    has_progressed = self._has_reached_server = True
                    yield item
                return
            except StorageUnreachableError as error:
                self._has_reached_server |= isinstance(error, StorageBusyError)
                if has_progressed:
                    outage = None
                    continue
                is_own_thread = threading.current_thread() is self._thread
                if not (self._notify and self._has_reached_server and is_own_thread):
                    raise
                outage = outage or _Outage(self._notify)
                outage.pause(error)


class _Outage:
    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self._start_s = time.monotonic()
        self._next_notice_s = 0.0

    def pause(self, error: StorageUnreachableError) -> None:
        elapsed_s = time.monotonic() - self._start_s
        if elapsed_s >= MAX_OUTAGE_S:
            raise StorageUnreachableError(f"gave up after {elapsed_s:.0f} s: {error}") from None
        if elapsed_s >= self._next_notice_s:
            self._next_notice_s = elapsed_s + _NOTICE_INTERVAL_S
            remaining_s = MAX_OUTAGE_S - elapsed_s
            self._notify(f"waiting up to {remaining_s:.0f} s for the bucket to recover: {error}")
        time.sleep(min(1 + elapsed_s / 2, _MAX_PAUSE_S))

"""Asks for the addresses of the other members while this member hears no leader.

If all members have moved at once, the addresses that each remembers are wrong, and without a leader
nobody can correct them. `--join` names a member that may know more. It is asked again and again
until there is a leader, because it may itself learn the addresses only later.
"""

import threading
from collections.abc import Callable

from dkv.actors.process.joining import Introduced, Joining

_PAUSE_S = 2.0  # longer than an election takes


class MemberLookup(threading.Thread):
    """The thread that asks, until `end` is called. `report` is called on this thread."""

    def __init__(
        self,
        joining: Joining,
        has_leader: Callable[[], bool],
        report: Callable[[Introduced], None],
    ) -> None:
        super().__init__(name="finding", daemon=True)
        self._joining, self._has_leader, self._report = joining, has_leader, report
        self._ended = threading.Event()

    def run(self) -> None:
        while not self._ended.wait(_PAUSE_S):
            found = None if self._has_leader() else self._joining.look()
            if found is not None:
                self._report(found)

    def end(self) -> None:
        """Tell the thread to end, without waiting for it: a request under way has a deadline."""
        self._ended.set()

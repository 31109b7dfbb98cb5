"""Tells whether this node can serve clients, and if not, why. Log, status and probes use the same
sentence.

A change of leader takes only a moment and is not logged as a problem. A node that waits for longer
logs the reason, and repeats it at growing intervals.
"""

from dkv.actors.reminder import Reminder
from dkv.errors import Code
from dkv.letters.messages import LeaderChanged, LogLine
from dkv.limits import SECOND


class Serving:
    """Knows who leads, and makes the log lines about it."""

    def __init__(self) -> None:
        self._led, self.is_served = LeaderChanged(0, "", False, ()), False
        self._since_us = 0  # since when clients are not served
        self._reminder: Reminder | None = None  # set while clients are not served
        self._is_open = False  # whether the last log line about it said that clients are served

    @property
    def due_us(self) -> int | None:
        """When `look` has a log line."""
        return self._reminder.due_us if self._reminder else None

    @property
    def obstacle(self) -> tuple[Code, str] | None:
        """Why this node cannot serve requests, as code and words ("it" is the node); None if it
        can."""
        if self.is_served:
            return None
        names = ", ".join(self._led.waiting)
        if not self._led.opened:
            return Code.FORMING, f"it waits for {names or 'a leader'}"
        why = f" and hears nothing of {names}" if names else ": one is being elected"
        return Code.NO_LEADER, f"it knows no leader{why}"

    def take(self, led: LeaderChanged) -> list[LogLine]:
        """Note who leads now; returns log lines about what has changed."""
        before, self._led = self._led, led
        self.is_served = led.opened and bool(led.leader)
        said = []
        if not led.opened and led.waiting and led.waiting != before.waiting:
            said.append(
                LogLine("info", "forming", f"the cluster waits for {', '.join(led.waiting)}")
            )
        if led.leader != before.leader:
            words = f"{led.leader} leads" if led.leader else "no leader is known"
            said.append(LogLine("info", "leader", f"{words}, term {led.term}"))
        if before.opened and led.level > before.level:
            words = f"all members know feature level {led.level}: older versions are refused now"
            said.append(LogLine("info", "level", words))
        if self.is_served:
            self._reminder = None
            if not self._is_open:
                self._is_open = True
                said.append(LogLine("info", "open", "the cluster serves clients"))
        return said

    def look(self, now_us: int) -> list[LogLine]:
        """Log lines that are due because clients have not been served for some time. Call this only
        while they are not."""
        if self.obstacle is None:
            return []
        if self._reminder is None:
            self._since_us, self._reminder = now_us, Reminder(now_us)
        if not self._reminder.is_due(now_us):
            return []
        self._is_open = False
        _code, words = self.obstacle
        seconds = (now_us - self._since_us) // SECOND
        return [
            LogLine("warning", "waiting", f"clients have not been served for {seconds} s: {words}")
        ]

"""Tells whether this node can serve clients, and if not, why. Log, status and probes use the same
sentence.

A change of leader takes only a moment and is not logged as a problem. A node that waits for longer
logs the reason, and repeats it at growing intervals.
"""

from dkv.errors import Code
from dkv.limits import SECOND
from dkv.messages.messages import LeaderChanged
from dkv_actors.gateway.turn import Turn
from dkv_actors.reminder import Reminder


class Serving:
    """Unless `is_served`, call `remind` in each turn."""

    def __init__(self, turn: Turn) -> None:
        self._turn = turn
        self.is_served = False
        self.is_starting = True  # it has not served since its start
        self._since_us = 0  # since when clients are not served
        self._reminder: Reminder | None = None  # set while clients are not served
        self._is_open = False  # whether the last log line about it said that clients are served

    @property
    def obstacle(self) -> tuple[Code, str] | None:
        """Why this node cannot serve requests, as code and message ("it" is the node); None if it
        can."""
        if self.is_served:
            return None
        names = ", ".join(self._turn.led.waiting_for)
        if not self._turn.led.is_bootstrapped:
            return Code.FORMING, f"it waits for {names or 'a leader'}"
        why = " yet" if self.is_starting else ": one is being elected"
        why = f" and hears nothing of {names}" if names else why
        return Code.NOT_READY if self.is_starting else Code.NO_LEADER, f"it knows no leader{why}"

    def leader_changed(self, before: LeaderChanged) -> None:
        """Log what has changed."""
        led = self._turn.led
        self.is_served = led.is_bootstrapped and bool(led.leader)
        if (
            not (led.is_bootstrapped or led.leader)
            and led.waiting_for
            and led.waiting_for != before.waiting_for
        ):
            self._turn.log("info", "forming", f"the cluster waits for {', '.join(led.waiting_for)}")
        if led.leader != before.leader:
            message = f"{led.leader} leads" if led.leader else "no leader is known"
            self._turn.log("info", "leader", f"{message}, term {led.term}")
        if before.is_bootstrapped and led.feature_level > before.feature_level:
            message = f"all members know feature level {led.feature_level}: older versions are refused now"
            self._turn.log("info", "level", message)
        if self.is_served:
            self._reminder = None
            self.is_starting = False
            if not self._is_open:
                self._is_open = True
                self._turn.log("info", "open", "the cluster serves clients")

    def remind(self) -> int:
        """Log why clients are not served, if it is time. Returns when it is time again."""
        now_us = self._turn.now.us
        if self._reminder is None:
            self._since_us = now_us
            self._reminder = Reminder(now_us)
        if self._reminder.is_due(now_us) and (obstacle := self.obstacle):
            self._is_open, seconds = False, (now_us - self._since_us) // SECOND
            message = f"clients have not been served for {seconds} s: {obstacle[1]}"
            self._turn.log("warning", "waiting", message)
        return self._reminder.due_us

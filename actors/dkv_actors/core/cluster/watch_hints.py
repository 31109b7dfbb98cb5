"""Tells the leader which keys are watched on the other members.

The leader delays entries and commit notifications that nobody is known to wait for (see
`dkv_actors.core.raft.replication`). A watch on a follower does wait for them, but only if they
change its keys:

1. The follower's state machine summarises the watched ranges in a `WatchHint`.
2. This module sends the hint to the leader, and there passes it to the state machine.
3. When that state machine applies a change in one of the ranges, it sends Raft `Expedite`.
4. Raft sends the follower the committed entries and the commit index at once.

Hints affect only timing: without one, an event is late by the usual delay. They are therefore not
acknowledged. A follower repeats its hint, and the leader forgets a hint that is not repeated.
"""

from typing import NamedTuple

from dkv._limits import SECOND
from dkv_actors.core.messages.address import STATE_MACHINE, Peer
from dkv_actors.core.messages.messages import MemberWatches, WatchHint
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Follower, Leader

REPEAT_INTERVAL_US = 1 * SECOND
HINT_TTL_US = 3 * REPEAT_INTERVAL_US


class _ReceivedHint(NamedTuple):
    hint: WatchHint
    expires_us: int


class WatchHints:
    """Sends this node's hint while it follows, and tracks the members' hints while it leads."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._own_hint = WatchHint(())
        self._sent_term = 0
        self._repeat_at_us = 0
        self._received: dict[str, _ReceivedHint] = {}

    def handle_hint(self, sender: Peer, hint: WatchHint) -> None:
        """Take a hint from this node's state machine, or from another member."""
        raft = self._raft
        if sender == raft.me:
            self._own_hint = hint
            self._send_own_hint()
        elif isinstance(raft.role, Leader) and (progress := raft.role.find_progress(sender)):
            previous = self._received.get(sender.name)
            self._received[sender.name] = _ReceivedHint(hint, raft.now.us + HINT_TTL_US)
            if previous is None or previous.hint != hint:
                raft.send(STATE_MACHINE, MemberWatches(sender.name, hint.ranges))
                # A new watch may wait for a change that was applied while the hint was on its way.
                progress.expedite(raft.commit_index)

    def update(self) -> None:
        """Repeat this node's hint if that is due or the leader is new, and drop expired hints."""
        raft = self._raft
        is_due = raft.term != self._sent_term or raft.now.us >= self._repeat_at_us
        if is_due and self._own_hint.ranges:
            self._send_own_hint()
        for member, received in list(self._received.items()):
            if raft.now.us >= received.expires_us or not isinstance(raft.role, Leader):
                del self._received[member]
                raft.send(STATE_MACHINE, MemberWatches(member, ()))

    def _send_own_hint(self) -> None:
        raft = self._raft
        if isinstance(raft.role, Follower) and raft.role.leader is not None:
            raft.send(raft.role.leader, self._own_hint)
            self._sent_term = raft.term
            self._repeat_at_us = raft.now.us + REPEAT_INTERVAL_US

"""Notice that a silent leader has been replaced, without waiting for a request to time out.

If a leader freezes or its host loses power, its connections stay open. The cluster elects a new
leader long before the client's attempt times out. So while the leader is silent, the client sends
*probes* to the other nodes: `members` requests, whose result names the leader.

The client abandons a node only if it is both silent and deposed. Silence alone may mean overload,
which resending would make worse. A deposed node that still responds forwards its requests to the
new leader. This is rule C45 of docs/protocol.md.

Faster heartbeats would cost every idle client, and a short pause would close all connections. An
announcement by the nodes would be a new kind of message for every client library to handle.

Probes do not help with a silent follower, or a client that only watches or has only one connection.
"""

from collections.abc import Collection
from random import Random
from typing import NamedTuple

from dkv._limits import MS, NEVER_US, SECOND
from dkv.client._engine.grouping import CallGroup
from dkv.client._engine.node_selector import NodeSelector

# A node is silent if it has owed a response for this long, and has sent nothing in that time.
SILENCE_US = 250 * MS
# The first probes are frequent, and last until an election with the default timeout is over. After
# that the leader is probably just slow, so the interval doubles with each probe.
_FAST_PROBES = 32
_MIN_INTERVAL_US = 25 * MS
_MAX_INTERVAL_US = 1 * SECOND
# The backoff starts over once no probe was needed for this long.
_BACKOFF_RESET_US = 10 * SECOND


class ProbeActions(NamedTuple):
    """What the client must do after `LeaderProbe.check`.

    Attributes:
        ask: The ids of the endpoints to which to send a `members` request.
        abandon: The ids of the endpoints whose requests should move to other nodes.
    """

    ask: list[int]
    abandon: list[int]


class LeaderProbe:
    """Decides when to ask who leads, and when to abandon a former leader.

    One timer serves all requests, so the number of probes does not grow with the load.

    Args:
        nodes: What is known about the endpoints and the leader.
        rng: Chooses the node to ask.

    Attributes:
        due_us: When to call `check` next, or NEVER_US while no response is awaited.
    """

    def __init__(self, nodes: NodeSelector, rng: Random) -> None:
        self.due_us = NEVER_US
        self._nodes = nodes
        self._rng = rng
        self._next_probe_us = 0
        self._reset_backoff()

    def _reset_backoff(self) -> None:
        self._probe_count = 0
        self._interval_us = _MIN_INTERVAL_US

    def schedule(self, when_us: int) -> None:
        """Make the next check due no later than the monotonic time `when_us`."""
        self.due_us = min(self.due_us, when_us)

    def check(self, groups: Collection[CallGroup], now_us: int) -> ProbeActions:
        """Look for silent nodes, and update `due_us`.

        Args:
            groups: All groups that have pending calls.
            now_us: The monotonic time.

        Returns:
            The endpoints to ask, and those to abandon.
        """
        actions = ProbeActions(ask=[], abandon=[])
        silent_at_us = self._silence_deadlines(groups)
        for endpoint_id in self._nodes.connected():
            endpoint = self._nodes.endpoints[endpoint_id]
            is_silent = silent_at_us.get(endpoint_id, NEVER_US) <= now_us
            if endpoint.is_deposed and is_silent:
                actions.abandon.append(endpoint_id)
                self._reset_backoff()
            elif endpoint.is_deposed and endpoint_id not in silent_at_us:
                # The node may hold watches, but only a request that needs a prompt response can
                # show whether it is alive.
                actions.ask.append(endpoint_id)
            elif is_silent and self._nodes.is_leader(endpoint_id) and self._next_probe_us <= now_us:
                candidates = self._candidates(groups)
                if candidates:
                    actions.ask.append(self._rng.choice(candidates))
                    self._back_off(now_us)
        self.due_us = max(min(silent_at_us.values(), default=NEVER_US), now_us + _MIN_INTERVAL_US)
        return actions

    def _silence_deadlines(self, groups: Collection[CallGroup]) -> dict[int, int]:
        """Return, for each endpoint that owes a response, from when it counts as silent."""
        deadlines: dict[int, int] = {}
        for group in groups:
            # A healthy node does not respond to a long poll either, until it has an event.
            if group.is_in_flight and not group.calls[0].wait_us:
                last_reply_us = self._nodes.endpoints[group.location].last_reply_us
                deadline_us = max(group.sent_us, last_reply_us) + SILENCE_US
                deadlines[group.location] = min(
                    deadline_us, deadlines.get(group.location, NEVER_US)
                )
        return deadlines

    def _candidates(self, groups: Collection[CallGroup]) -> list[int]:
        """Return the endpoints of the followers that have responded to all earlier probes."""
        asked = {group.pinned_endpoint for group in groups if group.calls[0].name == "members"}
        return [
            endpoint_id
            for endpoint_id in self._nodes.connected()
            if endpoint_id not in asked
            and not self._nodes.is_leader(endpoint_id)
            and endpoint_id not in self._nodes.unauthenticated
        ]

    def _back_off(self, now_us: int) -> None:
        if now_us - self._next_probe_us >= _BACKOFF_RESET_US:
            self._reset_backoff()
        self._probe_count += 1
        if self._probe_count >= _FAST_PROBES:
            self._interval_us = min(2 * self._interval_us, _MAX_INTERVAL_US)
        self._next_probe_us = now_us + self._interval_us

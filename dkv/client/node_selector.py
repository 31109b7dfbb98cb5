"""Choose the node to which a message is sent.

The choice only matters for speed: every node accepts every message.
"""

from random import Random
from typing import Any

from dkv.client.grouping import NO_ENDPOINT, CallGroup
from dkv.limits import NEVER_US, SECOND

# After a timeout. Long enough for a stalled leader to notice it, and to transfer its leadership.
_AVOID_US = 5 * SECOND
_NO_RESPONSE = "connected, but no answer (is it overloaded, or without a leader?)"


class Endpoint:
    """A node's client address, and what this client knows of the node."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.connected = False
        self.node = ""  # its name, once it has told it
        self.present_message_id = (
            0  # id of the last message that showed it the certificate; 0: none did
        )
        self.next_present_us = 0  # from this time on, the certificate goes before the next message
        self.avoid_until_us = 0  # until then, other endpoints are preferred
        self.failure_reason = "no connection was made in time"  # why it is not connected
        self.denial: dict[str, Any] | None = None  # its refusal of the certificate

    def last_denial(self) -> dict[str, Any] | None:
        """Return `denial` if that was its answer to the last `present`, else None. Only such an
        answer makes the next `present` wait for a time."""
        return self.denial if 0 < self.next_present_us < NEVER_US else None


class NodeSelector:
    """The endpoints and the leader's name."""

    def __init__(self, addresses: list[str], rng: Random) -> None:
        self.endpoints = dict(enumerate(map(Endpoint, addresses)))  # numbers are never used again
        self._next_endpoint_id = len(addresses)
        self.leader = ""
        self._round_robin = rng.randrange(len(addresses))
        self._leader_endpoint = 0

    def add(self, address: str) -> int:
        """Add an endpoint and return its number."""
        self.endpoints[self._next_endpoint_id] = Endpoint(address)
        self._next_endpoint_id += 1
        return self._next_endpoint_id - 1

    def connect(self, endpoint_id: int) -> None:
        """Note a new connection. Another node may answer there than before."""
        endpoint = self.endpoints[endpoint_id]
        endpoint.connected = True
        endpoint.node = ""
        endpoint.present_message_id = endpoint.next_present_us = 0
        endpoint.avoid_until_us = 0

    def forget_if_leader(self, endpoint_id: int) -> None:
        """Note that an endpoint gave no answer, or sent the client away. If it is the leader's, no
        leader is known until a node names one, so that it does not delay every call."""
        if self.endpoints[endpoint_id].node == self.leader:
            self.leader = ""

    def avoid(self, endpoint_id: int, now_us: int) -> None:
        """Prefer other endpoints for a while, even if the nodes still name this one as leader."""
        self.endpoints[endpoint_id].avoid_until_us = now_us + _AVOID_US

    def connected(self) -> list[int]:
        """Return the numbers of the connected endpoints."""
        return [i for i, e in self.endpoints.items() if e.connected]

    def choose(self, group: CallGroup, now_us: int) -> int | None:
        """Return the number of the endpoint to ask, or None if none is connected.

        Writes go to the leader if it is known. So does a lone linearizable get, for which another
        node would have to ask the leader. Other reads go to all connected nodes in turn. An
        endpoint that has recently failed to answer is avoided if there is another one."""
        if group.pinned_endpoint is not None:
            pinned_endpoint = self.endpoints.get(group.pinned_endpoint)
            return (
                group.pinned_endpoint
                if pinned_endpoint is not None and pinned_endpoint.connected
                else None
            )
        is_for_leader = group.is_write or (
            group.pending_count == 1 and group.calls[0].is_linearizable_get
        )
        if is_for_leader and group.avoid_endpoint == NO_ENDPOINT:
            last = self.endpoints.get(self._leader_endpoint)  # usually it is still the leader
            if (
                last
                and last.node == self.leader != ""
                and last.connected
                and not last.denial
                and last.avoid_until_us <= now_us
            ):
                return self._leader_endpoint
        connected = self.connected()
        usable = [i for i in connected if self.endpoints[i].denial is None] or connected
        others = [i for i in usable if i != group.avoid_endpoint] or usable
        others = [i for i in others if self.endpoints[i].avoid_until_us <= now_us] or others
        if not others:
            return None
        if is_for_leader:
            for i in others:
                if self.leader and self.endpoints[i].node == self.leader:
                    self._leader_endpoint = i
                    return i
        self._round_robin += 1
        return others[self._round_robin % len(others)]

    def failure_reason(self) -> str:
        """Return a text that says why no endpoint could be used, with equal reasons put
        together."""
        found: dict[str, list[str]] = {}
        for e in self.endpoints.values():
            reason = _NO_RESPONSE if e.connected else e.failure_reason
            found.setdefault(reason, []).append(e.address)
        return "; ".join(f"{', '.join(addresses)}: {reason}" for reason, addresses in found.items())

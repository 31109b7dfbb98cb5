"""Choose the node to which a message is sent.

Every node accepts every message, so the choice mostly matters for speed.
"""

from random import Random

from dkv._errors import parse_error
from dkv._limits import SECOND
from dkv.client._engine.grouping import CallGroup, ErrorFields

# How long an endpoint is avoided after a timeout. A leader that has stopped making progress, for
# example because its disk hangs, has this long to notice that and transfer its leadership.
_AVOID_US = 5 * SECOND
# How long watches are spread over all nodes after one was busy. This outlasts a few long polls, so
# that even idle watches leave the leader.
_SPREAD_WATCHES_US = 60 * SECOND
_NO_RESPONSE = (
    "connected, but no response (the node may be overloaded, or the cluster may have lost quorum: "
    "check `dkvctl status`)"
)


class Endpoint:
    """What the client knows about the node at one address.

    Attributes:
        is_connecting: Whether a connection is being opened, other than after a failure.
        node: The node's name, or an empty string until the node has reported it.
        term: The Raft term in which the node last reported a leader on this connection, or 0.
        last_reply_us: When the node last sent anything but a progress notice.
        progress_id: The id of the last message that got a notice or, unless it is a poll, results.
        progress_us: When that was, or when the reply that the notice announced is due.
        is_deposed: Whether the node was replaced as the leader, and has sent nothing since.
        auth_message_id: The id of the current `authenticate` message, or 0 if none was sent.
        next_auth_us: When to repeat that message, unless it has succeeded.
        avoid_until_us: Until this time, other endpoints are preferred.
        failure_reason: Why the endpoint is not connected.
        denial: Why that message failed, if either side has rejected the other's certificate.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.connected = False
        self.is_connecting = True
        self.node = ""
        self.term = 0
        self.last_reply_us = 0
        self.progress_id = 0
        self.progress_us = 0
        self.is_deposed = False
        self.auth_message_id = 0
        self.next_auth_us = 0
        self.avoid_until_us = 0
        self.failure_reason = "connection timed out"
        self.denial: ErrorFields | None = None

    def describe_failure(self) -> str:
        """Return why the endpoint serves no requests."""
        if not self.connected:
            return self.failure_reason
        return str(parse_error(self.denial)) if self.denial else _NO_RESPONSE


class NodeSelector:
    """Tracks the endpoints and the leader, and chooses an endpoint for each message.

    Attributes:
        endpoints: The endpoints by id. Ids are never reused.
        unauthenticated: The ids of the connected endpoints that may only be sent `authenticate`.
        leader: The leader's name, or an empty string if unknown.
    """

    def __init__(self, addresses: list[str], rng: Random) -> None:
        self.endpoints = dict(enumerate(map(Endpoint, addresses)))
        self.unauthenticated: set[int] = set()
        self._next_endpoint_id = len(addresses)
        self.leader = ""
        self._round_robin = rng.randrange(len(addresses))
        self._leader_endpoint = 0
        self._backup_endpoint: int | None = None
        self._spread_watches_until_us = 0

    def add(self, address: str) -> int:
        """Add an endpoint and return its id."""
        self.endpoints[self._next_endpoint_id] = Endpoint(address)
        self._next_endpoint_id += 1
        return self._next_endpoint_id - 1

    def connect(self, endpoint_id: int) -> None:
        """Reset an endpoint for a new connection, which may lead to a different node."""
        endpoint = self.endpoints[endpoint_id]
        endpoint.connected = True
        endpoint.is_connecting = False
        endpoint.node = ""
        endpoint.term = 0
        endpoint.is_deposed = False
        endpoint.avoid_until_us = 0

    def require_authentication(self, endpoint_id: int) -> None:
        """Stop choosing a connected endpoint until a new `authenticate` has succeeded."""
        self.unauthenticated.add(endpoint_id)
        endpoint = self.endpoints[endpoint_id]
        endpoint.auth_message_id = 0
        endpoint.next_auth_us = 0
        endpoint.denial = None

    def find_denial(self, group: CallGroup, now_us: int) -> ErrorFields | None:
        """Return an error if authentication has just failed on every node that a group can reach.

        One failure is not enough, because that node's clock or files may be at fault.
        """
        reachable = [
            endpoint
            for i, endpoint in self.endpoints.items()
            if group.pinned_endpoint in (None, i) and (endpoint.connected or endpoint.is_connecting)
        ]
        if reachable and all(node.denial and now_us < node.next_auth_us for node in reachable):
            return reachable[0].denial
        return None

    def record_reply(self, endpoint_id: int, now_us: int) -> None:
        """Record that a frame has arrived from an endpoint."""
        endpoint = self.endpoints[endpoint_id]
        endpoint.last_reply_us = now_us
        endpoint.is_deposed = False

    def record_progress(self, endpoint_id: int, message_id: int, time_us: int) -> None:
        """Record how far an endpoint has got with its messages, as of a time."""
        endpoint = self.endpoints[endpoint_id]
        endpoint.progress_id = message_id
        endpoint.progress_us = time_us

    def last_progress_us(self, endpoint_id: int, message_id: int) -> int:
        """Return when an endpoint's replies last moved towards a message, or 0 if past it."""
        endpoint = self.endpoints[endpoint_id]
        return endpoint.progress_us if endpoint.progress_id <= message_id else 0

    def record_members(self, endpoint_id: int, node: str, leader: str, term: int) -> bool:
        """Record the fields of an endpoint's `members` result. Return whether the leader changed.

        A lagging node may name the leader of an earlier term, which is ignored. Terms are kept per
        connection, because they start over if the cluster is recreated.
        """
        self.endpoints[endpoint_id].node = node
        if not leader or any(self.endpoints[i].term > term for i in self.connected()):
            return False
        self.endpoints[endpoint_id].term = term
        return self._set_leader(leader, endpoint_id)

    def record_leader_hint(self, endpoint_id: int, leader: str, now_us: int) -> bool:
        """Record the leader that an endpoint named in an error. Return whether the leader changed.

        An error has no term, so it cannot replace a known leader with a node that has just failed.
        """
        has_failed = any(
            endpoint.node == leader and (endpoint.is_deposed or endpoint.avoid_until_us > now_us)
            for endpoint in self.endpoints.values()
        )
        if not leader or (self.leader and has_failed):
            return False
        return self._set_leader(leader, endpoint_id)

    def _set_leader(self, leader: str, reporter_id: int) -> bool:
        if leader == self.leader:
            return False
        for endpoint_id, endpoint in self.endpoints.items():
            if endpoint.node == leader:
                endpoint.is_deposed = False
            elif self.is_leader(endpoint_id) and endpoint_id != reporter_id:
                endpoint.is_deposed = True
        self.leader = leader
        return True

    def is_leader(self, endpoint_id: int) -> bool:
        """Return whether an endpoint belongs to the leader, as far as the client knows."""
        return self.endpoints[endpoint_id].node == self.leader != ""

    def forget_if_leader(self, endpoint_id: int) -> None:
        """Forget the leader if this endpoint, which has just failed a request, belongs to it.

        Otherwise a failed leader would delay every call until another leader is reported.
        """
        if self.is_leader(endpoint_id):
            self.leader = ""

    def avoid(self, endpoint_id: int, now_us: int) -> None:
        """Prefer other endpoints for a while, even if this node is still reported as the leader."""
        self.endpoints[endpoint_id].avoid_until_us = now_us + _AVOID_US

    def abandon(self, endpoint_id: int, now_us: int) -> None:
        """Avoid a deposed leader. Its requests move only once for each leader change."""
        self.endpoints[endpoint_id].is_deposed = False
        self.avoid(endpoint_id, now_us)

    def spread_watches(self, now_us: int) -> None:
        """Stop preferring the leader for watches for a while, because a node had no room for one.

        Otherwise each poll would first be rejected by a full leader. The leader would also stay
        full, which shuts out the clients that can use no other node.
        """
        self._spread_watches_until_us = now_us + _SPREAD_WATCHES_US

    def connected(self) -> list[int]:
        """Return the ids of the connected endpoints."""
        return [i for i, endpoint in self.endpoints.items() if endpoint.connected]

    def usable(self) -> list[int]:
        """Return the ids of the endpoints that are connected and authenticated."""
        return [i for i in self.connected() if i not in self.unauthenticated]

    def choose(self, group: CallGroup, now_us: int) -> int | None:
        """Return the id of the endpoint for a group's message, or None if none is usable.

        Writes go to the leader if it is known. So does a single linearizable read of keys, for
        which a follower would need a round trip to the leader, and a watch, because the leader
        learns of a commit first. Backups stay on one node, and other reads are distributed
        round-robin. Endpoints that have recently failed are used only if there is no alternative.
        """
        if group.pinned_endpoint is not None:
            return group.pinned_endpoint if group.pinned_endpoint in self.usable() else None
        prefers_leader = group.is_write or (
            group.pending_count == 1 and group.calls[0].prefers_leader
        )
        if now_us < self._spread_watches_until_us and group.calls[0].name == "watch":
            prefers_leader = False
        if prefers_leader and not group.failed_endpoints:
            # Fast path: the leader has usually not changed since the last message.
            leader = self.endpoints.get(self._leader_endpoint)
            if (
                leader
                and leader.node == self.leader != ""
                and leader.connected
                and self._leader_endpoint not in self.unauthenticated
                and leader.avoid_until_us <= now_us
            ):
                return self._leader_endpoint
        candidates = self._candidates(group.failed_endpoints, now_us)
        if not candidates:
            return None
        if prefers_leader:
            for i in candidates:
                if self.leader and self.endpoints[i].node == self.leader:
                    self._leader_endpoint = i
                    return i
        if group.calls[0].name == "snapshot":
            return self._choose_for_backup(candidates)
        return self._next_in_turn(candidates)

    def _candidates(self, failed: tuple[int, ...], now_us: int) -> list[int]:
        """Return the best usable endpoints for a group that has failed on these, in this order."""
        usable = self.usable()
        others = [i for i in usable if i not in failed[-1:]] or usable
        responsive = [i for i in others if self.endpoints[i].avoid_until_us <= now_us] or others
        # Skipping only the last failure would let retries alternate between two failing nodes.
        untried = [i for i in responsive if i not in failed]
        return untried or sorted(responsive, key=failed.index)[:1]

    def _choose_for_backup(self, candidates: list[int]) -> int:
        # Each node purges compacted versions at its own pace, and stops while it serves a backup.
        # Parts from different nodes may therefore not add up to the backup's checksum.
        if self._backup_endpoint is None or self._backup_endpoint not in candidates:
            followers = [i for i in candidates if not self.is_leader(i)]
            self._backup_endpoint = self._next_in_turn(followers or candidates)
        return self._backup_endpoint

    def _next_in_turn(self, candidates: list[int]) -> int:
        self._round_robin += 1
        return candidates[self._round_robin % len(candidates)]

    def failure_reason(self) -> str:
        """Describe why each endpoint is unusable, grouping the endpoints by reason."""
        by_reason: dict[str, list[str]] = {}
        for endpoint in self.endpoints.values():
            by_reason.setdefault(endpoint.describe_failure(), []).append(endpoint.address)
        return "; ".join(
            f"{', '.join(addresses)}: {reason}" for reason, addresses in by_reason.items()
        )

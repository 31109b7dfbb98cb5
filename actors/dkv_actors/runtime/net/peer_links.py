"""Manages the outgoing connections to other members, and logs which members are unreachable.

Each member has one `Link`, which is replaced when its address or this node's key changes.

ZeroMQ backs off to one connection attempt every two seconds. When a member connects to this node,
its link reconnects immediately, so that a restarted node gets the leader's messages without delay.

A removed member keeps a link, so that it can be notified of its removal. That link becomes
*distrusted*: it queues only the newest frame, so that a hostile receiver cannot exhaust this node's
memory. This happens only after a grace period in which the messages that complete the removal can
be delivered.
"""

from collections.abc import Callable
from typing import NamedTuple

from dkv._host.clock import monotonic_us
from dkv._host.resolver import Resolver
from dkv._limits import MS, NEVER_US, SECOND
from dkv_actors.core.counters import Counters
from dkv_actors.core.messages.messages import LogLine, PeerDown, PeerList, ProbePeer
from dkv_actors.runtime.net.mailbox import Context
from dkv_actors.runtime.net.port_probe import PortProbe, ProbeResult
from dkv_actors.runtime.net.sockets import KeyProvider, Link, LinkTarget

_POLL_US = 10 * MS  # How often to poll a DNS lookup in progress.
_PROBE_POLL_US = 1 * MS  # How often to poll a probe in progress, which a failover may wait for.
_CHECK_US = 100 * MS  # How often to check whether the links are up.
_REMOVAL_GRACE_US = 1 * SECOND  # The grace period before a removed member's link is distrusted.


class _PendingProbe(NamedTuple):
    request: ProbePeer
    probe: PortProbe


class PeerLinks:
    """The links to all other members. Only the event loop's thread may use them.

    Args:
        context: The ZeroMQ context.
        node: This node's name.
        keys: Provides this node's peer keys.
        max_frame_bytes: The size limit of a peer frame.
        counters: Counts dropped frames.
        incoming_peers: The source IPs of members that have just connected, by name. The ZAP
            handler's thread adds entries, and `poll` removes them.
        resolver: Performs DNS lookups in the background.
        log: Receives log lines about unreachable members.
        clock: Returns the monotonic time in microseconds.

    Attributes:
        due_us: When to call `poll` next, on the monotonic clock.
    """

    def __init__(
        self,
        context: Context,
        node: str,
        keys: KeyProvider,
        max_frame_bytes: int,
        counters: Counters,
        incoming_peers: dict[str, str],
        resolver: Resolver,
        log: Callable[[LogLine], None],
        clock: Callable[[], int] = monotonic_us,
    ) -> None:
        self.counters = counters
        self.due_us = NEVER_US
        self._next_check_us = 0
        self._keys = keys
        self._context = context
        self._node = node
        self._max_frame_bytes = max_frame_bytes
        self._incoming_peers = incoming_peers
        self._resolver = resolver
        self._log = log
        self._clock = clock
        self._logged: dict[str, str] = {}  # The last logged failure of each unreachable member.
        self._links: dict[str, Link] = {}
        self._without_key: set[str] = set()  # Members whose certificate this node does not have.
        self._removed: tuple[str, ...] = ()  # Former members, which are expected to be offline.
        self._trust_until_us: dict[str, int] = {}  # When each removed member's grace period ends.
        self._pending_probe: _PendingProbe | None = None

    def update_members(self, peer_list: PeerList) -> None:
        """Open and close links to match `peer_list`, skipping members whose key is unknown."""
        own_keys = self._keys()
        self._removed = peer_list.removed
        targets = {
            member.name: LinkTarget(member.peer_address, own_keys)
            for member in peer_list.members
            if member.name != self._node and (peer_list.keys.get(member.name) or own_keys is None)
        }
        names = {member.name for member in peer_list.members}
        self._without_key = names - {self._node, *targets, *self._removed}
        for name in self._links.keys() - targets.keys():
            self._links.pop(name).close()
        for name, target in targets.items():
            link = self._links.get(name)
            server_keys = peer_list.keys[name] if own_keys else (b"",)
            has_rejoined = link is not None and link.is_distrusted and name not in self._removed
            if link is None or link.target != target or has_rejoined:
                self._connect(name, target, server_keys)
            else:
                link.set_server_keys(server_keys)
        now_us = self._clock()
        self._trust_until_us = {
            name: self._trust_until_us.get(name, now_us + _REMOVAL_GRACE_US)
            for name, link in self._links.items()
            if name in self._removed and not link.is_distrusted
        }
        self.due_us = now_us

    def _connect(self, name: str, target: LinkTarget, server_keys: tuple[bytes, ...]) -> None:
        if name in self._links:
            self._links[name].close()
        self._links[name] = Link(
            self._context,
            self._resolver,
            target.address,
            target.keys,
            server_keys,
            self._max_frame_bytes,
            is_distrusted=name in self._removed,
        )

    def send(self, member: str, frame: bytes) -> None:
        """Send a frame to the named member. If that is impossible now, drop and count the frame."""
        link = self._links.get(member)
        if link is None:
            self.counters.add("frames_dropped_member_unknown")
            if member in self._without_key:
                self._without_key.remove(member)  # Warn only once per peer list.
                message = (
                    f"cannot reach peer {member}: this node has no certificate for that peer "
                    f"issued by the cluster's CA; copy {member}.cert to the certificate directory"
                )
                self._log(LogLine(severity="warning", reason="unreachable", message=message))
        elif not link.send(frame):
            self.counters.add("frames_dropped_queue_full")
            link.note_send_failure(self._clock())
        elif link.down_since_us:
            link.down_since_us = 0
            if self._logged.pop(member, ""):
                self._log(
                    LogLine(
                        severity="info",
                        reason="reachable",
                        message=f"peer {member} is reachable again",
                    )
                )

    def start_probe(self, request: ProbePeer) -> None:
        """Start testing whether a member's process has exited. `poll` returns the result."""
        self._close_probe()
        link = self._links.get(request.member)
        if link is not None and link.ip:
            self._pending_probe = _PendingProbe(request, PortProbe(link.ip, self._clock()))
            self.due_us = 0

    def _poll_probe(self, now_us: int) -> PeerDown | None:
        if self._pending_probe is None:
            return None
        request, probe = self._pending_probe
        if not any(link.is_up for name, link in self._links.items() if name != request.member):
            # If all members are unreachable, a refusal probably comes from a proxy or a firewall.
            # No election could succeed now anyway, so the test starts over when a link is back.
            probe.close()
            return None
        result = probe.poll(now_us)
        if result is ProbeResult.PENDING:
            self.due_us = now_us + _PROBE_POLL_US
            return None
        self._close_probe()
        return PeerDown(request.connection) if result is ProbeResult.REFUSED else None

    def _close_probe(self) -> None:
        if self._pending_probe is not None:
            self._pending_probe.probe.close()
            self._pending_probe = None

    def poll(self) -> PeerDown | None:
        """Reconnect links that are down, and distrust removed members after their grace period.

        A removed member's address is only looked up while this node tries to send to it.

        Returns:
            The message for the consensus actor, if a probe has just been refused.
        """
        now_us = self._clock()
        for name, until_us in list(self._trust_until_us.items()):
            if now_us >= until_us:
                del self._trust_until_us[name]
                self._connect(name, self._links[name].target, self._links[name].server_keys)
        is_due = now_us >= self._next_check_us
        if is_due:
            self._next_check_us = now_us + _CHECK_US
        self.due_us = self._next_check_us
        for name, link in self._links.items():
            if name in self._incoming_peers:
                link.note_incoming_connection(self._incoming_peers.pop(name), now_us)
            elif is_due and (name not in self._removed or link.is_failing(now_us)):
                link.check(now_us)
            link.poll(now_us)
            if link.is_resolving:
                self.due_us = now_us + _POLL_US
        if is_due:
            self._log_unreachable()
        return self._poll_probe(now_us)

    def unreachable(self) -> dict[str, str]:
        """Return the address and failure reason of each unreachable member, by name."""
        now_us = self._clock()
        reasons = {name: link.failure_reason(now_us) for name, link in self._links.items()}
        return {
            name: reason for name, reason in reasons.items() if reason and name not in self._removed
        }

    def _log_unreachable(self) -> None:
        """Log the unreachable members if anything has changed."""
        unreachable = self.unreachable()
        if not unreachable.items() <= self._logged.items():
            message = "; ".join(
                f"cannot reach peer {name} at {reason}" for name, reason in unreachable.items()
            )
            self._log(LogLine(severity="warning", reason="unreachable", message=message))
            self._logged |= unreachable

    def close(self) -> None:
        """Close all links."""
        self._close_probe()
        for link in self._links.values():
            link.close()
        self._links.clear()

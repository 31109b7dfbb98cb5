"""The links to the other nodes, by member name. Logs which nodes cannot be reached.

There is one DEALER per member. It is replaced when the member's key or address changes.

ZeroMQ tries to reach an absent node more and more rarely, at last every 2 s. A member that has just
connected to this node is obviously running, so its link is replaced at once. Thus a restarted node
hears from its leader without delay.

A removed member keeps a link, so that it can be told. That link is replaced by a distrusted one
(see `Link`), but not at once: the letters that complete the removal must not get lost.
"""

import time
from collections.abc import Callable

from zmq.utils import z85

from dkv.counters import Counters
from dkv.host.resolver import Resolver
from dkv.limits import MS, NEVER_US, SECOND
from dkv.messages.messages import LogLine, PeerList
from dkv_actors.net.mailbox import Context
from dkv_actors.net.sockets import KeyPair, KeyProvider, Link

_POLL_US = 10 * MS  # how often to check address look-ups under way
_CHECK_US = 100 * MS  # how often to check whether the links are up
_TRUST_US = 1 * SECOND  # how long the link to a member stays as it is after its removal


def _now_us() -> int:
    return time.monotonic_ns() // 1_000


class PeerLinks:
    """The links. Only the event loop's thread may use them."""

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
    ) -> None:
        """`incoming_peers` has the members that have just connected to this node, with their IP
        addresses; the ZAP handler's thread adds them. `say` takes log lines about members that
        cannot be reached."""
        self.counters = counters
        self.due_us = NEVER_US  # when to call `poll`
        self._next_check_us = 0
        self._keys = keys
        self._context = context
        self._node = node
        self._max_frame_bytes = max_frame_bytes
        self._incoming_peers = incoming_peers
        self._resolver = resolver
        self._log = log
        self._logged: dict[str, str] = {}  # unreachable members and why, as last logged
        self._links: dict[str, Link] = {}
        self._removed: tuple[str, ...] = ()  # former members, which may be switched off
        self._trust_until_us: dict[str, int] = {}  # of those whose link is not distrusted yet

    def update_members(self, peer_list: PeerList) -> None:
        """Have links to exactly these members, except those whose key is not known yet."""
        own_keys = self._keys()
        self._removed = peer_list.removed
        members = {
            name: (peer, key)
            for name, peer, key, _client in peer_list.members
            if name != self._node and (key or own_keys is None)
        }
        for name in [n for n in self._links if n not in members]:
            self._links.pop(name).close()
        for name, (address, key) in members.items():
            link = self._links.get(name)
            server_key = z85.encode(key) if key else b""
            target = address, server_key, own_keys
            if not link or link.target != target or (link.is_distrusted and name not in self._removed):
                self._connect(name, *target)
        now_us = _now_us()
        self._trust_until_us = {
            name: self._trust_until_us.get(name, now_us + _TRUST_US)
            for name, link in self._links.items()
            if name in self._removed and not link.is_distrusted
        }
        self.due_us = now_us

    def _connect(self, name: str, address: str, server_key: bytes, keys: KeyPair | None) -> None:
        if name in self._links:
            self._links[name].close()
        self._links[name] = Link(
            self._context,
            self._resolver,
            address,
            keys,
            server_key,
            self._max_frame_bytes,
            is_distrusted=name in self._removed,
        )

    def send(self, member: str, frame: bytes) -> None:
        link = self._links.get(member)
        if link is None:
            self.counters.add("frames_dropped_member_unknown")
        elif not link.send(frame):
            self.counters.add("frames_dropped_pipe_full")
            link.note_send_failure(_now_us())
        elif link.down_since_us:
            link.down_since_us = 0
            if self._logged.pop(member, ""):
                self._log(LogLine("info", "reached", f"{member} can be reached again"))

    def poll(self) -> None:
        """Find members again whose links are down, and distrust removed members. Those are sought
        only while there is something to tell them. Call this at `due_us`."""
        now_us = _now_us()
        for name, until_us in list(self._trust_until_us.items()):
            if now_us >= until_us:
                del self._trust_until_us[name]
                self._connect(name, *self._links[name].target)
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

    def unreachable(self) -> dict[str, str]:
        """Members that this node cannot send to, each with its address and the reason."""
        now_us = _now_us()
        reasons = {name: link.failure_reason(now_us) for name, link in self._links.items()}
        return {name: reason for name, reason in reasons.items() if reason and name not in self._removed}

    def _log_unreachable(self) -> None:
        """Log the unreachable members if anything has changed."""
        unreachable = self.unreachable()
        if not unreachable.items() <= self._logged.items():
            message = "; ".join(f"{name} at {reason}" for name, reason in unreachable.items())
            self._log(LogLine("warning", "unreachable", message))
            self._logged |= unreachable

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        self._links.clear()

"""Detects that the leader's process has exited, without waiting for an election timeout.

When a process exits, the operating system closes its connections and its listening port. A closed
connection alone proves nothing, because a proxy, a firewall or a key rotation can close all
connections of a healthy leader at once. A follower therefore also probes the leader's port:

    event loop --PeerDisconnected--> consensus      the leader's connection has closed
    event loop <-----ProbePeer------ consensus
    event loop ------PeerDown------> consensus      only if the port refuses a new connection

Every other failure, such as a frozen process or a dead host, is left to the election timeout.
"""

from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.messages import PeerDisconnected, PeerDown, ProbePeer
from dkv_actors.core.raft import election
from dkv_actors.core.raft.core import Raft


class LeaderMonitor:
    """Tracks the connection on which the leader's messages arrive.

    Attributes:
        dead_connection: The connection of the last leader that exited, if any. Frames from it may
            still be queued. They must be dropped, or this node would follow that leader again.
    """

    def __init__(self, raft: Raft) -> None:
        self.dead_connection: bytes | None = None
        self._raft = raft
        self._connections: dict[str, bytes] = {}  # Each member's latest connection, by name.

    def record_frame(self, sender: Peer, connection: bytes) -> None:
        """Record the connection of a frame that the peer filter has authenticated."""
        self._connections[sender.name] = connection

    def handle_disconnected(self, msg: PeerDisconnected) -> None:
        """Probe the leader's port if the closed connection was the leader's."""
        if leader := self._find_leader(msg.connection):
            self._raft.counters.add("leader_disconnects")
            probe = ProbePeer(member=leader.name, connection=msg.connection)
            self._raft.send(Local.EVENT_LOOP, probe)

    def handle_down(self, msg: PeerDown) -> None:
        """Replace the leader, unless it has reconnected or been replaced during the probe."""
        if leader := self._find_leader(msg.connection):
            self.dead_connection = msg.connection
            election.start_failover(self._raft, leader)

    def _find_leader(self, connection: bytes) -> Peer | None:
        """Return the current leader if this is its latest connection."""
        leader = self._raft.role.leader
        if leader is not None and self._connections.get(leader.name) == connection:
            return leader
        return None

"""Everything that a running node's threads and sockets use of its actors.

The runtime tells an actor something by sending it a message. This module has the rest: what must be
answered at once, or even while an actor is stuck. The simulator uses it too.
"""

from msgspec.structs import replace

from dkv._protocol.status import NodeStatus, ProcessStatus
from dkv_actors.core.actor import Actor
from dkv_actors.core.cluster.discovery import NodeInfo
from dkv_actors.core.health import ReadinessResult
from dkv_actors.core.principal import KeyHolder
from dkv_actors.core.raft.configuration import MemberRecord
from dkv_actors.runtime.assembly import Actors
from dkv_actors.runtime.settings import Settings


class ActorFacade:
    """The runtime's only access to the actors.

    The methods only read, and any thread may call them, even during a turn. No actor may be given
    one of them, because that actor could then reach the others.

    Args:
        actors: The result of `assemble`.
        settings: The node's settings.

    Attributes:
        consensus: The consensus actor, for the event loop to run.
        log: Likewise, the log actor.
        state_machine: Likewise, the state machine.
        gateway: Likewise, the gateway.
        log_may_be_slow: Returns whether the log actor's next turn belongs on the background thread.
            Only the event loop may call it, between that actor's turns.
        unsent: The responses that clients have not read yet. The client port counts them as it
            sends, and the gateway consults the counts for each request, both on the loop's thread.
        request_stats: The gateway's request statistics, which any thread may read.
        append_latency: How long followers take to acknowledge entries. Any thread may read it.
        commit_latency: Likewise, how long entries take to commit.
        disk_id: The id of the data directory.
    """

    def __init__(self, actors: Actors, settings: Settings) -> None:
        self._actors = actors
        self._settings = settings
        self.consensus: Actor = actors.consensus
        self.log: Actor = actors.log
        self.state_machine: Actor = actors.state_machine
        self.gateway: Actor = actors.gateway
        self.log_may_be_slow = actors.log.may_be_slow
        self.unsent = actors.gateway.unsent
        self.request_stats = actors.gateway.stats
        self.append_latency = actors.consensus.append_latency
        self.commit_latency = actors.consensus.commit_latency
        self.disk_id = actors.disk_id

    def find_key_holder(self, user_id: str) -> KeyHolder | None:
        """Return whose connection limit applies to a client's key, or None if it is unknown."""
        return self._actors.gateway.find_key_holder(user_id)

    def node_info(self) -> NodeInfo:
        """Return how far this node's bootstrap has come."""
        return self._actors.consensus.node_info()

    # -- Monitoring ------------------------------------------------------------------------------
    def status(self, process: ProcessStatus) -> NodeStatus:
        """Return the node's status, given what the process knows about itself."""
        actors = self._actors
        return NodeStatus(
            node=replace(
                process,
                name=self._settings.name,
                cluster_name=actors.seed.token,
                settings=self._settings.shared_options(),
            ),
            gateway=actors.gateway.status(),
            consensus=actors.consensus.status(),
            log=actors.log.status(),
            state_machine=actors.state_machine.status(),
        )

    def cluster_id(self) -> bytes:
        """Return the id that clients see, which is empty until the cluster has bootstrapped."""
        return self._actors.gateway.cluster_id

    def committed_members(self) -> tuple[MemberRecord, ...]:
        """Return the records of the committed configuration."""
        return self._actors.consensus.committed_members()

    def probe_result(self) -> ReadinessResult:
        """Return the outcome of the latest `Probe`."""
        return self._actors.gateway.readiness.result

    def log_busy_since_us(self) -> int:
        """Return when the log actor's current turn began on the monotonic clock, or 0 if idle."""
        return self._actors.log.busy_since_us

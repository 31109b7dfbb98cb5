"""What a node that is not yet a member does with its peers' answers to `join_info`.

`decide` only chooses which cluster to try, from answers that may be missing or outdated. A wrong
choice cannot lose data, because a bootstrap is unanimous (`dkv_actors.core.raft.bootstrap`).
"""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import NamedTuple

from dkv._ids import ClusterSeed
from dkv._protocol.results import JoinInfoResult
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.messages import JoinInfoChanged
from dkv_actors.core.raft.core import Raft

UNFINISHED_RESTORE = (
    "`dkv restore` did not finish in this data directory; stop the node and run it again, or "
    "empty the directory to abandon that restore"
)


class Stage(StrEnum):
    """What a node's data directory contains."""

    UNFINISHED = auto()  # The mark of a failed restore. Such a node does not answer its peers.
    EMPTY = auto()  # At most the genesis entry.
    RESTORED = auto()  # The state from a backup, but no member list.
    MEMBER = auto()  # A member list. The cluster may have accepted writes without this node.
    BOOTSTRAPPED = auto()  # Proof that the cluster has begun to serve.


class NodeInfo(NamedTuple):
    """A node's answer to `join_info`. `JoinInfoResult` describes the fields."""

    name: str
    stage: Stage
    seed: ClusterSeed
    invited: tuple[str, ...] = ()

    @classmethod
    def from_result(cls, info: JoinInfoResult) -> NodeInfo:
        """Convert from the client protocol."""
        names = tuple(info.initial_members)
        seed = ClusterSeed(info.trust_domain, info.cluster_token, names, info.restore_id)
        return cls(info.node, Stage(info.stage), seed, tuple(info.invited))

    def to_result(self) -> JoinInfoResult:
        """Convert to the client protocol."""
        level = CURRENT_RELEASE.level
        return JoinInfoResult(self.name, self.stage.value, *self.seed, self.invited, level)

    def to_message(self) -> JoinInfoChanged:
        """Convert to the message from which the gateway answers."""
        awaited_members = self.seed.names if self.stage is Stage.RESTORED else ()
        return JoinInfoChanged(self.to_result(), awaited_members)

    @property
    def is_member(self) -> bool:
        """Whether the node belongs to a cluster that may have accepted writes."""
        return self.stage in (Stage.MEMBER, Stage.BOOTSTRAPPED)


def describe_node(raft: Raft, seed: ClusterSeed) -> NodeInfo:
    """Return a running node's answer to `join_info`."""
    if raft.is_bootstrapped:
        records = raft.config_history.committed.records
        invited = tuple(
            record.name for record in records if not record.is_voter or record.is_replaceable
        )
        return NodeInfo(raft.name, Stage.BOOTSTRAPPED, seed, invited)
    if raft.joining or raft.config.has_initial_config:
        return NodeInfo(raft.name, Stage.MEMBER, seed)
    return NodeInfo(raft.name, Stage.RESTORED if raft.snapshot_index else Stage.EMPTY, seed)


class JoinCluster(NamedTuple):
    """Ask this running cluster to accept the node as a new member."""

    seed: ClusterSeed


class Adopt(NamedTuple):
    """Take part in the bootstrap of this restored cluster, as an initial member."""

    seed: ClusterSeed


class Wait(NamedTuple):
    """Change nothing. `reason` tells the operator what is wrong, if anything is known to be."""

    reason: str = ""


def decide(
    me: NodeInfo, peers: Sequence[NodeInfo], *, is_joining: bool
) -> JoinCluster | Adopt | Wait:
    """Choose a starting node's next step.

    Args:
        me: This node. Its seed comes from its options if it is joining, and else from its log.
        peers: The answers that have arrived.
        is_joining: Whether the node is looking for a cluster. Otherwise it is bootstrapping the
            cluster of its seed, and must give up its data directory to join or adopt another.
    """
    if me.is_member and not is_joining:
        return Wait()
    for peer in peers:
        if peer.stage is Stage.BOOTSTRAPPED and (is_joining or _must_yield(me, peer)):
            return JoinCluster(peer.seed)
    if me.stage is Stage.UNFINISHED:
        return Wait(UNFINISHED_RESTORE)

    for peer in peers:
        if is_joining and me.name not in peer.seed.names:
            return Wait(f"the initial members ({', '.join(peer.seed.names)}) are not serving yet")
        if peer.is_member and (is_joining or peer.seed != me.seed):
            return Wait(_describe_member(me, peer))
    offers = {node.seed: node.name for node in (me, *peers) if node.stage is Stage.RESTORED}
    if len(offers) > 1:
        *others, last = sorted(offers.values())
        return Wait(
            f"{', '.join(others)} and {last} have the data of different restores; keep "
            "one, and restart the other members with empty data directories"
        )
    if me.stage is not Stage.EMPTY or not offers or me.seed in offers:
        return Wait()
    seed, holder = offers.popitem()
    if option := _find_differing_option(me.seed, seed):
        return Wait(f"{holder} was restored with a different {option} than {me.name} has")
    return Adopt(seed)


def _must_yield(me: NodeInfo, peer: NodeInfo) -> bool:
    """Return whether a bootstrapping node has lost its place in the peer's running cluster."""
    if (peer.seed.trust_domain, peer.seed.token) != (me.seed.trust_domain, me.seed.token):
        return False
    # Only the operator can choose between a restored state and a surviving cluster.
    return me.stage is Stage.EMPTY or peer.seed == me.seed or me.name in peer.invited


def _describe_member(me: NodeInfo, peer: NodeInfo) -> str:
    if peer.stage is Stage.BOOTSTRAPPED:
        return (
            f"{peer.name} still has the data of another cluster, which may be newer. To keep that "
            f"cluster, run `dkvctl member replace {me.name}` if it has a quorum, or else see "
            f"docs/operations/restore.md; to abandon it, restart {peer.name} with an "
            "empty data directory"
        )
    return (
        f"{peer.name} is in a cluster that began to bootstrap without this data directory of "
        f"{me.name}. Start all members. Only if none of them has ever served clients, empty all "
        "data directories and start over; otherwise see docs/operations/restore.md"
    )


def _find_differing_option(own: ClusterSeed, offered: ClusterSeed) -> str:
    if own.trust_domain != offered.trust_domain:
        return "CA directory (--certs)"
    if own.token != offered.token:
        return "--initial-cluster-token"
    return "--initial-cluster" if set(own.names) != set(offered.names) else ""

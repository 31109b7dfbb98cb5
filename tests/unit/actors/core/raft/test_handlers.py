"""Raft's handler table covers every combination of role and message type.

Only the classification of each type matters here.
"""

import pytest

from dkv_actors.consensus.consensus import NON_RAFT_MESSAGES
from dkv_actors.core.messages import messages
from dkv_actors.core.messages.messages import (
    PEER_MESSAGE_TYPES,
    AppliedUpTo,
    AskWitness,
    BaseAdvanced,
    ChunkRead,
    ClusterMismatched,
    DiskReplaced,
    DiskSpaceChanged,
    Durable,
    Expedite,
    Fetched,
    FromPeer,
    Hello,
    Installed,
    Persisted,
    ReadIndex,
    Removed,
    StallChanged,
    WitnessedReadIndex,
)
from dkv_actors.core.raft.handlers import HANDLERS, MESSAGES_WITH_TERM, ROLES

# The consensus actor and its peer filter handle these messages before they reach Raft.
CONSENSUS_ACTOR_MESSAGES = {FromPeer, *NON_RAFT_MESSAGES}
PEER_FILTER_MESSAGES = {Hello, ClusterMismatched, DiskReplaced, Removed}
LOCAL_RAFT_MESSAGES = {
    ReadIndex,
    WitnessedReadIndex,
    AskWitness,
    Persisted,
    Fetched,
    BaseAdvanced,
    DiskSpaceChanged,
    StallChanged,
    AppliedUpTo,
    Durable,
    Expedite,
    ChunkRead,
    Installed,
}
PEER_RAFT_MESSAGES = (
    frozenset(PEER_MESSAGE_TYPES.values()) - PEER_FILTER_MESSAGES - CONSENSUS_ACTOR_MESSAGES
)
# Other actors or the event loop handle these messages.
OTHER_MESSAGE_NAMES = {
    "CatchUpTo",
    "AwaitChanges",
    "CloseConnections",
    "PeerList",
    "FromClient",
    "LeaderChanged",
    "LeaderAlive",
    "Testimony",
    "WitnessedIndex",
    "JoinInfoChanged",
    "Persist",
    "Fetch",
    "AdvanceBase",
    "DeclareDataLost",
    "Apply",
    "Renewed",
    "ReadChunk",
    "TransferEnded",
    "MemberWatches",
    "Read",
    "CancelReads",
    "ReadResponse",
    "WatchPush",
    "Applied",
    "Probe",
    "ProbePeer",
    "CheckDisk",
    "Stopped",
    "LogLine",
    "StateCommitted",
    "StateCreated",
    "ClusterIdAssigned",
    "AwaitApplied",
    "TailQuery",
    "TailResponse",
    "Backpressure",
    "ClientDisconnected",
    "CertificatePresented",
    "CollectStatus",
    "StatusCollected",
    "BootstrapBlocked",
}


@pytest.mark.parametrize("role", ROLES, ids=lambda role: role.__name__)
def test_every_role_handles_every_raft_message(role: type) -> None:
    handled_types = {
        message_type for handler_role, message_type in HANDLERS if handler_role is role
    }
    assert handled_types == LOCAL_RAFT_MESSAGES | PEER_RAFT_MESSAGES


def test_every_message_type_is_classified() -> None:
    """Add a new message type to one of the sets above, depending on who receives it."""
    consensus_types = (
        LOCAL_RAFT_MESSAGES | PEER_RAFT_MESSAGES | CONSENSUS_ACTOR_MESSAGES | PEER_FILTER_MESSAGES
    )
    all_types = {*messages.LocalMessage.__subclasses__(), *PEER_MESSAGE_TYPES.values()}
    assert {cls for cls in all_types if cls.__name__ not in OTHER_MESSAGE_NAMES} == consensus_types


def test_messages_with_term_go_through_common_term_check() -> None:
    """The three exceptions check terms in their own handlers.

    PreVote carries a term that has not started, PreVoteResponse carries two terms, and ReadIndex is
    served regardless of its term.
    """
    types_with_term = {cls for cls in PEER_RAFT_MESSAGES if "term" in cls.__struct_fields__}
    assert {cls.__name__ for cls in types_with_term - set(MESSAGES_WITH_TERM)} == {
        "PreVote",
        "PreVoteResponse",
        "ReadIndex",
    }

"""The table (role, letter) → handler is complete: every role can handle every letter."""

import pytest

from dkv.messages import messages
from dkv.messages.messages import (
    PEER_MESSAGE_TYPES,
    BaseAdvanced,
    ChunkRead,
    ClusterMismatched,
    DiskReplaced,
    DiskSpaceChanged,
    Durable,
    Fetched,
    FromPeer,
    Hello,
    Installed,
    NextExpiry,
    Persisted,
    Propose,
    ReadIndex,
    Removed,
    StallChanged,
)
from dkv.raft.handlers import HANDLERS, MESSAGES_WITH_TERM, ROLES
from dkv_actors.consensus.consensus import NON_RAFT_MESSAGES

READ_BY_THE_ACTOR = {FromPeer, *NON_RAFT_MESSAGES}  # the actor around Raft reads them
READ_BY_THE_FILTER = {Hello, ClusterMismatched, DiskReplaced, Removed}  # the peer filter reads them
OF_THIS_NODE = {
    Propose,
    ReadIndex,
    Persisted,
    Fetched,
    BaseAdvanced,
    DiskSpaceChanged,
    StallChanged,
    Durable,
    NextExpiry,
    ChunkRead,
    Installed,
}
OF_OTHERS = frozenset(PEER_MESSAGE_TYPES.values()) - READ_BY_THE_FILTER - READ_BY_THE_ACTOR
ELSEWHERE = {  # other actors or event loops read them
    "CatchUpTo",
    "AwaitChanges",
    "CloseConnections",
    "FromClient",
    "LeaderChanged",
    "LeaderAlive",
    "Persist",
    "Fetch",
    "AdvanceBase",
    "DeclareDataLost",
    "Apply",
    "ReadChunk",
    "Read",
    "CancelReads",
    "ReadResponse",
    "Applied",
    "Probe",
    "CheckDisk",
    "Stopped",
    "LogLine",
    "StateCommitted",
    "Identified",
}


@pytest.mark.parametrize("role", ROLES, ids=lambda role: role.__name__)
def test_every_role_has_a_handler_for_every_letter_that_raft_can_meet(role: type) -> None:
    handled = {msg for r, msg in HANDLERS if r is role}
    assert handled == OF_THIS_NODE | OF_OTHERS


def test_every_letter_of_the_catalogue_has_its_reader() -> None:
    """Add a new letter to one of the sets above, after deciding whether Raft can receive it."""
    known = OF_THIS_NODE | OF_OTHERS | READ_BY_THE_ACTOR | READ_BY_THE_FILTER
    letters = {*messages.LocalMessage.__subclasses__(), *PEER_MESSAGE_TYPES.values()}
    assert {x for x in letters if x.__name__ not in ELSEWHERE} == known


def test_every_letter_with_its_senders_term_passes_the_check_of_terms() -> None:
    """PreVote names a term that has not begun, and PreVoteResponse names two. A ReadIndex is served
    whatever its term is. Their handlers check terms themselves.
    """
    stating = {x for x in OF_OTHERS if "term" in x.__struct_fields__}
    assert {x.__name__ for x in stating - set(MESSAGES_WITH_TERM)} == {
        "PreVote",
        "PreVoteResponse",
        "ReadIndex",
    }

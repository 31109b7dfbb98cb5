"""Elections: ask first whether this node would win (pre-vote), then ask for votes.

    Follower ──silence──▶ PreCandidate ──enough would vote──▶ Candidate ──votes──▶ Leader
                             (no term changes, thesis §9.6)   (own term and vote on disk first)

Until the cluster has formed, all initial members must vote (see `membership/configuration.py`).
"""

from dkv.letters.address import Peer
from dkv.letters.messages import (
    PreVote,
    PreVoted,
    RequestVote,
    Voted,
)
from dkv.raft.core import Raft
from dkv.raft.follower import draw_timeout, is_fit, may_choose
from dkv.raft.quorum import VoteResult, tally


class Campaign:
    """The votes of one election, by name. If a name answers with another disk, that disk has
    replaced the first, and its vote counts again. This happens only before FORMED; afterwards
    letters from other disks are not accepted."""

    def __init__(self, raft: Raft) -> None:
        self.deadline = raft.now.us + draw_timeout(raft)
        self.granted: dict[str, int] = {}
        self.refused: set[str] = set()

    def count(self, raft: Raft, peer: Peer, granted: bool) -> VoteResult:
        """Count an answer. Returns the state of the election."""
        if raft.config.counts(peer.name, peer.disk):
            if granted:
                self.granted[peer.name] = peer.disk
                self.refused.discard(peer.name)
            elif peer.name not in self.granted:
                self.refused.add(peer.name)
        config = raft.config
        size = len(config.voters)
        return tally(len(self.granted), len(self.refused), size, config.votes_needed)


class PreCandidate(Campaign):
    """Asks for pre-votes. It has not voted for itself, so it may still vote for another node."""

    leader = ""


class Candidate(Campaign):
    """Asks for votes. Its own vote is sealed too, so it counts only once it is on disk. `transfer`:
    the leader told this node to take over."""

    def __init__(self, raft: Raft, *, transfer: bool = False) -> None:
        super().__init__(raft)
        self.transfer = transfer


def ask_for_pre_votes(raft: Raft, role: PreCandidate) -> None:
    """Ask all other voters whether they would vote for this node in the next term."""
    raft.counters.add("pre_elections")
    last = raft.tail.last
    for peer in raft.other_voters:
        raft.post(peer, PreVote(raft.term + 1, last.index, last.term, raft.known_acknowledged))


def ask_for_votes(raft: Raft, role: Candidate) -> None:
    """Begin a new term and vote for this node. The requests are sealed, so that no member hears of
    the term before it is on disk."""
    raft.counters.add("elections")
    raft.adopt_term(raft.term + 1)
    raft.vote = raft.disk
    last = raft.tail.last
    request = RequestVote(raft.term, last.index, last.term, role.transfer, raft.known_acknowledged)
    sealed = [(peer, request) for peer in raft.other_voters]
    raft.write(sealed=(*sealed, (raft.me, Voted(raft.term, True))))


def refuse_vote(raft: Raft, _role: object, peer: Peer, _letter: RequestVote) -> None:
    """In this term this node has voted for itself, or leads."""
    raft.post(peer, Voted(raft.term, False))


def answer_pre_vote(raft: Raft, _role: Campaign, peer: Peer, letter: PreVote) -> None:
    """A candidate hears no leader, so it may prefer another node whose log is as new as its own."""
    granted = letter.term > raft.term and is_fit(raft, peer, letter) and may_choose(raft)
    raft.post(peer, PreVoted(raft.term, letter.term, granted, raft.known_acknowledged))


def count_pre_vote(raft: Raft, role: PreCandidate, peer: Peer, letter: PreVoted) -> VoteResult:
    if letter.asked != raft.term + 1:
        return VoteResult.PENDING
    return role.count(raft, peer, letter.granted)

"""The leader's side of linearizable reads: ReadIndex (thesis §6.4). No clock is involved.

1. The leader picks a read index that covers every completed write. That is its commit index, or
   the first entry of its term if that entry is not committed yet.
2. The leader confirms that a majority was still in its term after the read arrived. A heartbeat
   that is already in flight cannot prove this, so the read waits for a new round of heartbeats,
   which starts right away. Rounds are numbered within each term, so that a late response is not
   mistaken for a response to the new round.
3. Any state machine that has applied the read index may serve the read.

Each node asks for one read index for a whole batch of client reads, and a follower forwards that
request to the leader. The follower includes its term. If it is a voter in the leader's term, the
request proves as much as its response to a new heartbeat would. In a cluster of three, that voter
and the leader are a majority, so no heartbeat is needed.

In a *witnessed* read, the client performs step 2. While the read is on its way to the leader, the
client asks followers for their *testimony*, which stands for their term and their disk id. The read
names the testimonies that the client expects, and the leader answers at once if they are those of
a majority in its term. The client discards that reply unless the followers really give them.

That is as safe as a round of heartbeats. Suppose that a leader of a later term had completed a
write before the call began. A majority was then in that later term, and terms never decrease. But
the leader and its witnesses are a majority too, and each was seen in the earlier term after the
call began. The two majorities have a member in common, which is a contradiction. Writes of this and
earlier terms are covered by step 1. The argument needs all of the following:

- A witness's consensus actor answers, after the question has arrived, and only if its disk was not
  rolled back, which could have decreased its term.
- The client asks after the call has begun, over a verified connection, and uses each answer for
  one read. It holds back errors like results, since they describe the state too.
- The leader counts the voters of its own latest configuration, each once, because the client's
  idea of the members may be old. It only compares terms, so a client cannot change its term.
- The read index serves only this read, because no other client checks these witnesses.

A client that lies about its witnesses can only make its own read stale.

Leader leases would save a round trip. But they return stale data if clocks misbehave, and followers
could not replace a leader at once when its process exits.
"""

from dkv._limits import TESTIMONY_BYTES
from dkv_actors.core.messages.address import GATEWAY, Destination, Peer
from dkv_actors.core.messages.messages import (
    AskWitness,
    ReadIndex,
    ReadIndexResponse,
    Testimony,
    WitnessedIndex,
    WitnessedReadIndex,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.leader_state import PendingRead
from dkv_actors.core.raft.quorum import majority, majority_value
from dkv_actors.core.raft.roles import Follower, Leader, Role


def can_confirm_leader(role: Role) -> bool:
    """Return whether this node's term proves that it has voted for no later leader.

    If its disk was rolled back to an older copy, it may have forgotten such a vote.
    """
    return isinstance(role, Follower) and role.passed_rollback_check


def handle_read_index(raft: Raft, leader: Leader, sender: Peer, msg: ReadIndex) -> None:
    """Respond with the read index, or queue the request for the next heartbeat round."""
    index = max(raft.commit_index, leader.first_index)
    origin: Destination = GATEWAY
    follower_acks = 0
    if sender != raft.me:
        origin = sender
        # The sender's clients now wait for `index`, so replicate to it with priority.
        leader.record_forwarded_request(sender, index, raft.now.us)
        if msg.term == raft.term and raft.config.is_voter(sender.name, sender.disk_id):
            follower_acks = 1
    if follower_acks >= leader.follower_acks_needed and index <= raft.commit_index:
        raft.send(origin, ReadIndexResponse(batch=msg.batch, index=raft.commit_index))
    else:
        leader.reads.add(PendingRead(leader.round + 1, index, origin, msg.batch))


def handle_witnessed_read(
    raft: Raft, leader: Leader, sender: Peer, msg: WitnessedReadIndex
) -> None:
    """Respond at once if the client's witnesses make a majority. Otherwise ask the followers."""
    starts = range(0, len(msg.testimonies), TESTIMONY_BYTES)
    testimonies = {msg.testimonies[start : start + TESTIMONY_BYTES] for start in starts}
    follower_acks = sum(
        _testify(raft.term, voter.disk_id) in testimonies
        for voter in leader.voters
        if voter is not leader.own_progress
    )
    if follower_acks >= leader.follower_acks_needed and leader.first_index <= raft.commit_index:
        raft.counters.add("reads_witnessed")
        raft.send(GATEWAY, WitnessedIndex(msg.batch, raft.commit_index))
    else:
        handle_read_index(raft, leader, sender, ReadIndex(msg.batch))


def handle_ask_witness(raft: Raft, role: Role, _sender: Peer, _msg: AskWitness) -> None:
    """Tell clients what a heartbeat's response would tell the leader, or decline to."""
    is_witness = can_confirm_leader(role) and raft.config.is_voter(raft.name, raft.disk_id)
    if is_witness:
        needed = majority(len(raft.config.voters)) - 1
        raft.send(GATEWAY, Testimony(_testify(raft.term, raft.disk_id), needed))
    else:
        raft.send(GATEWAY, Testimony(b"", 0))


def _testify(term: int, disk_id: int) -> bytes:
    return term.to_bytes(TESTIMONY_BYTES // 2) + disk_id.to_bytes(TESTIMONY_BYTES // 2)


def release_confirmed_reads(raft: Raft, leader: Leader) -> None:
    """Respond to the reads whose round a majority has acknowledged and whose index is committed."""
    confirmed_round = majority_value([voter.acked_round for voter in leader.voters])
    if confirmed_round > leader.reads.confirmed_round:
        # The members that responded fastest are sent the next round first.
        for progress in leader.followers:
            progress.update_read_priority(confirmed_round)
    for read in leader.reads.advance(confirmed_round, raft.commit_index):
        raft.send(read.origin, ReadIndexResponse(batch=read.batch_id, index=read.read_index))

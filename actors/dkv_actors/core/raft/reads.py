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

Leader leases would save a round trip. But they return stale data if clocks misbehave, and followers
could not replace a leader at once when its process exits.
"""

from dkv_actors.core.messages.address import GATEWAY, Destination, Peer
from dkv_actors.core.messages.messages import ReadIndex, ReadIndexResponse
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.leader_state import PendingRead
from dkv_actors.core.raft.quorum import majority_value
from dkv_actors.core.raft.roles import Leader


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


def release_confirmed_reads(raft: Raft, leader: Leader) -> None:
    """Respond to the reads whose round a majority has acknowledged and whose index is committed."""
    confirmed_round = majority_value([voter.acked_round for voter in leader.voters])
    if confirmed_round > leader.reads.confirmed_round:
        # The members that responded fastest are sent the next round first.
        for progress in leader.followers:
            progress.update_read_priority(confirmed_round)
    for read in leader.reads.advance(confirmed_round, raft.commit_index):
        raft.send(read.origin, ReadIndexResponse(batch=read.batch_id, index=read.read_index))

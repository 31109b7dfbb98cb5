"""Mutants of the election that replaces a leader whose process has exited."""

from dkv_actors.consensus.consensus import Consensus
from dkv_actors.core.cluster.leader_monitor import LeaderMonitor
from dkv_actors.core.raft import election
from dkv_actors.core.raft.core import Raft
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_failover
from tests.support.simulator import fault_profiles

FAILOVER = (
    Mutant(
        "failover_without_probe",
        "A closed connection alone makes followers replace a healthy leader.",
        fault_profiles.FLAPPING,
        (
            Edit(
                LeaderMonitor,
                "handle_disconnected",
                "self._raft.send(Local.EVENT_LOOP, probe)",
                "self.handle_down(PeerDown(msg.connection))",
            ),
        ),
    ),
    Mutant(
        "failover_by_forged_frame",
        "The connection of a rejected frame counts as the leader's.",
        lambda _seed: test_failover.test_only_latest_authenticated_connection_of_leader_counts(),
        (Edit(Consensus, "_handle_frame", "if peer_messages:", "if True:"),),
    ),
    Mutant(
        "failover_without_ranks",
        "Followers that campaign at the same time support each other, and split the vote.",
        test_failover.test_killed_leader_is_replaced_in_one_term,
        (Edit(election, "handle_pre_vote", "raft.failover is not None", "False"),),
    ),
    Mutant(
        "failover_follows_dead_leader",
        "A late heartbeat from the dead leader restarts the election timer.",
        test_failover.test_last_frames_of_killed_leader_do_not_stop_failover,
        (Edit(LeaderMonitor, "handle_down", "self.dead_connection = msg.connection", "pass"),),
    ),
    Mutant(
        "failover_waits_after_split_vote",
        "A split vote is repeated only after an election timeout.",
        test_failover.test_split_vote_is_repeated_without_election_timeout,
        (Edit(election, "handle_request_vote", "failover = raft.failover", "failover = None"),),
    ),
    Mutant(
        "failover_never_ends",
        "Voters keep waiting for a best candidate that cannot win.",
        test_failover.test_best_candidate_that_cannot_win_does_not_block_election,
        (Edit(Raft, "maybe_end_failover", "self.now.us >= self.failover.deadline_us", "False"),),
    ),
    Mutant(
        "pre_vote_for_earlier_run",
        "A voter that has restarted drops the first pre-vote, which costs another timeout.",
        test_failover.test_first_timeout_replaces_frozen_leader_after_follower_restart,
        (Edit(election, "pre_campaign", "raft.peer_in_any_run(peer.name)", "peer"),),
    ),
)

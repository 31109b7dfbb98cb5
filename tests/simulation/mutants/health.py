"""Mutants of the rules by which a member counts as able to persist a write."""

from dkv_actors.consensus.handover import Handover
from dkv_actors.core.raft import member_health
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_health, test_slow_leader

HEALTH = (
    # `disk_pressure` is 0 if a member has enough free disk space.
    Mutant(
        "low_disk_counts_for_quorum",
        "A membership change relies on a voter whose disk is too full for puts.",
        test_health.no_check_relies_on_an_unhealthy_voter,
        (Edit(member_health, "get_health", "progress.status.disk_pressure", "0"),),
    ),
    Mutant(
        "stalled_leader_stays",
        "A leader whose state.db hangs keeps its leadership.",
        test_health.stalled_leader_hands_over,
        # A node is stalled if one of its components hangs, for example in a disk write.
        # `stall_problem` describes that condition, and returns "" if nothing hangs.
        (Edit(Handover, "_hand_over_if_stalled", "stall_problem(raft.stalled_component)", "''"),),
    ),
    Mutant(
        "slow_leader_stays",
        "A leader whose disk is far slower than its followers' keeps its leadership.",
        test_slow_leader.slow_leader_hands_over,
        (Edit(Handover, "check", "self._hand_over_if_outpaced()", "pass"),),
    ),
    Mutant(
        "slow_members_take_turns",
        "A slow leader hands over to a member that is just as slow.",
        test_slow_leader.leader_stays,
        (Edit(Handover, "_hand_over_if_outpaced", "raft.persisted_index", "-1"),),
    ),
)

"""Mutants that let a restore serve the wrong state, discard data, or never finish."""

from dkv_actors.core.cluster import discovery
from dkv_actors.core.raft import bootstrap, election
from dkv_actors.state_machine.state_machine import StateMachine
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.interrupted_restore import (
    check_adopters_elect_nobody,
    check_interrupted_restore,
    check_provisional_revision_is_hidden,
)

RESTORE = (
    Mutant(
        "campaign_without_restored_state",
        "Members that have only adopted a seed elect a leader, and serve an empty cluster.",
        check_adopters_elect_nobody,
        (Edit(election, "_may_campaign", "not raft.is_restored", "True"),),
    ),
    Mutant(
        "read_before_bootstrap_is_applied",
        "A restored member serves reads at its provisional revision.",
        check_provisional_revision_is_hidden,
        (Edit(StateMachine, "handle", "state.is_revision_provisional", "False"),),
    ),
    Mutant(
        "restore_serves_with_a_majority",
        "A restored cluster serves before every member has the state.",
        check_interrupted_restore,
        (Edit(bootstrap, "maybe_complete", "< config.initial_config_index", "< 0"),),
    ),
    Mutant(
        "restored_member_yields_to_survivor",
        "A member drops its restored state for a cluster that has not invited it.",
        check_interrupted_restore,
        (Edit(discovery, "_must_yield", "me.name in peer.invited", "True"),),
    ),
    Mutant(
        "member_without_state_offers_seed",
        "The seed of a lost restore is still offered, and blocks the next restore.",
        check_interrupted_restore,
        (Edit(discovery, "decide", "node.stage is Stage.RESTORED", "node.seed.restore_id"),),
    ),
    Mutant(
        "failed_restore_adopts_another",
        "A member whose restore failed completes the bootstrap of another restore.",
        check_interrupted_restore,
        (
            Edit(
                discovery,
                "decide",
                "return Wait(UNFINISHED_RESTORE)",
                "me = me._replace(stage=Stage.EMPTY)",
            ),
        ),
    ),
    Mutant(
        "member_leaves_for_another_cluster",
        "A member that may have acknowledged writes gives up its data directory.",
        check_interrupted_restore,
        (Edit(discovery, "decide", "me.is_member and not is_joining", "False"),),
    ),
)

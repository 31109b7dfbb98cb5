"""Mutants that affect new members, new keys and cluster growth."""

from dkv_actors.consensus.consensus import Consensus
from dkv_actors.core.cluster import bootstrap_guard
from dkv_actors.core.cluster.access_catch_up import CatchUp
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.peer_filter import SenderClassifier
from dkv_actors.gateway.access_view import AccessView
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.test_catching_up import (
    new_member_ignores_former_members,
    new_member_waits_for_permissions,
)
from tests.simulation.scenarios.test_key_rotation import (
    check_recorded_key_ends_old_one,
    check_retired_key_is_cut_off,
)
from tests.simulation.scenarios.test_single_node_growth import growth_needs_safe_options

JOINING = (
    Mutant(
        "replayed_permissions_used",
        "A node that is replaying the log authorizes clients with outdated permissions.",
        new_member_waits_for_permissions,
        # A node serves clients only once its access rules are up to date, unless it does not verify
        # certificates at all (`_verify` is None).
        (Edit(AccessView, "set_current", "not self._is_secured", "True"),),
    ),
    Mutant(
        "half_replayed_member_serves",
        "A new member that is partitioned during log replay serves its incomplete state.",
        new_member_waits_for_permissions,
        (Edit(CatchUp, "update", "if self._is_committed_member():", "if True:"),),
    ),
    Mutant(
        "replayed_members_trusted",
        "A new member accepts messages from the members of the configurations that it replays.",
        new_member_ignores_former_members,
        # `_join_config` is the membership that the node received when it joined.
        (Edit(AddressBook, "effective_config", "config.index < self._join_config.index", "False"),),
    ),
    Mutant(
        "unsafe_single_node_grows",
        "A node that would bootstrap again after losing its disk accepts other members.",
        growth_needs_safe_options,
        # `bootstraps_alone` is set if the options would create a new single-node cluster.
        (Edit(bootstrap_guard, "growth_problem", "raft.settings.bootstraps_alone", "False"),),
    ),
    Mutant(
        "superseded_key_file_trusted",
        "A leftover certificate file keeps a member's old key valid.",
        check_recorded_key_ends_old_one,
        (
            Edit(
                AddressBook, "_is_usable", "if is_key_superseded", "if False and is_key_superseded"
            ),
        ),
    ),
    Mutant(
        "recorded_key_outlives_its_ca",
        "The key in a member's record stays valid after its CA has retired.",
        check_retired_key_is_cut_off,
        (Edit(AddressBook, "_trusted_keys", "self.checks.is_trusted", "bool"),),
    ),
    Mutant(
        "committed_key_outlives_its_ca",
        "A key in the committed configuration is accepted whichever CA has certified it.",
        check_retired_key_is_cut_off,
        (Edit(SenderClassifier, "classify", "address_book.checks.is_trusted", "bool"),),
    ),
    Mutant(
        "peer_connection_outlives_its_ca",
        "A peer that was authenticated before its CA retired stays authenticated.",
        check_retired_key_is_cut_off,
        (Edit(Consensus, "_load_certificates", "self._peer_filter.invalidate()", "pass"),),
    ),
    Mutant(
        "introduction_revives_retired_key",
        "A member can introduce another member's key from a retired CA.",
        check_retired_key_is_cut_off,
        (Edit(AddressBook, "_has_retired_issuer", "record.key == key", "False"),),
    ),
)

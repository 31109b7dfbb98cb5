"""Mutants that affect new members and cluster growth.

Each mutant is a deliberate bug: a name, a description, the simulation that must detect it, and
edits of the form (owner, function, old source, new source).
"""

from dkv_actors.cluster import bootstrap_guard
from dkv_actors.cluster.address_book import AddressBook
from dkv_actors.cluster.catch_up import CatchUp
from dkv_actors.gateway.admission import Admission
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.test_catching_up import (
    new_member_ignores_former_members,
    new_member_waits_for_permissions,
)
from tests.simulation.scenarios.test_single_node_growth import growth_needs_safe_options

JOINING = (
    Mutant(
        "replayed_permissions_used",
        "A node that is replaying the log authorizes clients with outdated permissions.",
        new_member_waits_for_permissions,
        # A node serves clients only once its access rules are up to date, unless it does not verify
        # certificates at all (`_verify` is None).
        (Edit(Admission, "set_access_current", "self._verify is None", "True"),),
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
)

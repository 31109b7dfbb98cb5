"""Mutants of access control: grants, certificate revocation and lease ownership.

Each mutant is a deliberate bug: a name, a description, the simulation that must detect it, and
edits of the form (class or module, function, old source, new source).

A grant gives a principal access to a key prefix. A move renames all keys under a prefix.
"""

from dkv.kv import access, role_changes
from dkv.kv.reads import list_leases, txn
from dkv.kv.state import State
from dkv.protocol.txn import TxnBody
from dkv_actors.cluster.address_book import AddressBook
from dkv_actors.state_machine.watches import Watches
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.permissions.test_move_leased_key import check_move_of_leased_key
from tests.simulation.permissions.test_no_leak import check_no_leak
from tests.simulation.permissions.workload import run_workload
from tests.simulation.scenarios.test_revoked_nodes import check_revoked_key_cannot_join
from tests.simulation.scenarios.test_roles import check_auth_enable_on_lagging_node, check_roles

PERMISSIONS = (
    Mutant(
        "role_applies_to_certificate",
        "A user's roles apply to a dkv certificate with the same name.",
        check_roles,
        (Edit(access.Access, "permissions_for", "caller.user_role and ", ""),),
    ),
    Mutant(
        "user_without_roles_unrestricted",
        "A user without roles can access all keys.",
        check_roles,
        (
            Edit(
                access.Access,
                "permissions_for",
                "caller.name in self.user_roles",
                "self.user_roles.get(caller.name)",
            ),
        ),
    ),
    Mutant(
        "read_role_writes",
        "A role's read permission also permits writes.",
        check_roles,
        (Edit(access.Permissions, "__init__", "row.write", "True"),),
    ),
    Mutant(
        "former_root_stays_admin",
        "Taking the role root from a user has no effect.",
        check_roles,
        (Edit(role_changes, "_demote", 'role="writer"', 'role="admin"'),),
    ),
    Mutant(
        "anonymous_after_auth_enable",
        "Nodes accept anonymous etcd clients although authentication is enabled.",
        check_auth_enable_on_lagging_node,
        (Edit(access.Access, "check", " or self.auth_enabled", ""),),
    ),
    Mutant(
        "inner_transaction_unchecked",
        "The permission check skips nested transactions.",
        run_workload,
        # `parts` yields the compares and operations of a transaction.
        (Edit(TxnBody, "parts", "yield from op.parts()", "pass"),),
    ),
    Mutant(
        "range_without_an_end_allowed",
        "An unbounded range is allowed if its first key is permitted.",
        run_workload,
        (Edit(access.Permissions, "covers", 'b"" < end <=', "end <="),),
    ),
    Mutant(
        "move_only_reads_its_source",
        "A principal with read-only access to a prefix can move its keys away.",
        run_workload,
        (Edit(access, "_check_operation", "op.move", "False"),),
    ),
    Mutant(
        "move_takes_a_foreign_lease",
        "A move attaches new keys to another principal's lease.",
        check_move_of_leased_key,
        # A move authorizes each lease by checking a put with that lease and an empty value. The
        # edit hides all leases, and so their owners, from exactly that check.
        (
            Edit(
                State,
                "check_access",
                "self.may_use_lease",
                'None if getattr(op, "value", None) == b"" else self.may_use_lease',
            ),
        ),
    ),
    Mutant(
        "revoked_key_with_a_new_certificate",
        "A revoked key works again with a later certificate.",
        run_workload,
        (Edit(access.Access, "is_revoked", "caller.key in self._revoked_keys or ", ""),),
    ),
    Mutant(
        "revoked_node_joins",
        "A removed member rejoins with its revoked key when its name is added again.",
        check_revoked_key_cannot_join,
        (Edit(AddressBook, "is_revoked", "bool(key)", "False"),),
    ),
    Mutant(
        "watch_outlives_its_grant",
        "A pending watch is not authorized again when grants change.",
        run_workload,
        (Edit(Watches, "_authorize", "state.check_access(poll.caller, poll.op)", "None"),),
    ),
    Mutant(
        "retry_reads_without_a_grant",
        "A retried transaction returns its read results although the grant was removed.",
        run_workload,
        (Edit(txn, "fill_applied_txn", "state.access.denial_reason(caller, txn)", "None"),),
    ),
    Mutant(
        "grants_not_loaded",
        "A node forgets grants and revocations at a restart and with a snapshot.",
        run_workload,
        (Edit(State, "__init__", "self.records.get(ACCESS_RECORD)", 'b""'),),
    ),
    Mutant(
        "lease_shows_hidden_keys",
        "The owner of a lease sees the names of attached keys that it may not read.",
        check_no_leak,
        (Edit(list_leases, "_visible_keys", "permissions is None", "True"),),
    ),
)

"""Mutants of access control: roles, certificate revocation and lease ownership."""

from collections.abc import Callable

from dkv._protocol import scopes
from dkv._protocol.txn import TxnBody
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.kv import access
from dkv_actors.core.kv.access import changes
from dkv_actors.core.kv.reads import list_leases, txn
from dkv_actors.core.kv.state import State
from dkv_actors.gateway import authorization
from dkv_actors.state_machine.watches import Watches
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.permissions import test_bypass_attempts as bypasses
from tests.simulation.permissions.authenticated_world import AuthenticatedWorld
from tests.simulation.permissions.test_move_leased_key import check_move_of_leased_key
from tests.simulation.permissions.test_no_leak import check_no_leak
from tests.simulation.permissions.workload import run_workload
from tests.simulation.scenarios import test_revocation
from tests.simulation.scenarios.test_revoked_nodes import check_revoked_key_cannot_join
from tests.simulation.scenarios.test_roles import check_auth_enable_on_lagging_node, check_roles


def _attempt(test: Callable[[AuthenticatedWorld], None]) -> Callable[[int], None]:
    return lambda seed: test(bypasses.populate(AuthenticatedWorld(seed, ("n1",))))


PERMISSIONS = (
    Mutant(
        "unknown_user_unrestricted",
        "A certificate without a role or a user can access all keys.",
        run_workload,
        (
            Edit(
                access.Access,
                "permissions_for",
                "_NO_PERMISSIONS",
                '_CARRIED_PERMISSIONS["writer"]',
            ),
        ),
    ),
    Mutant(
        "grant_narrows_access",
        "Granting read access to a writable range makes it read-only.",
        run_workload,
        (Edit(changes, "_grant_permission", "not replace", "False"),),
    ),
    Mutant(
        "sequential_put_needs_one_key",
        "A permission for one key allows sequential keys that start with it.",
        _attempt(bypasses.test_sequential_put_needs_its_whole_prefix),
        (Edit(scopes, "key_range", "op.sequential", "False"),),
    ),
    Mutant(
        "only_the_gateway_checks_roles",
        "A former admin can compact through a node whose rules are stale.",
        _attempt(bypasses.test_request_that_passed_the_gateway_is_checked_again),
        (Edit(access.Permissions, "check", "kind.name in self.denied_operations", "False"),),
    ),
    Mutant(
        "creator_always_uses_its_lease",
        "The creator of a lease can delete keys that it may not write.",
        _attempt(bypasses.test_creator_cannot_delete_a_forbidden_key_through_its_lease),
        (Edit(State, "may_use_lease", "record is None", "record is None or record.owner == name"),),
    ),
    Mutant(
        "assigned_admin_unrevokes",
        "Any recent certificate can undo a revocation once its user is made an admin.",
        _attempt(bypasses.test_assigned_admin_cannot_reset_or_unrevoke),
        (Edit(changes, "_has_credential_for", " and caller.role == ADMIN", ""),),
    ),
    Mutant(
        "assigned_admin_skips_barrier",
        "A former admin can change the members through a lagging node.",
        lambda _seed: test_revocation.test_lagging_follower_does_not_serve_former_admin(),
        (
            Edit(
                authorization,
                "_needs_barrier",
                "request.principal is not ANONYMOUS_ADMIN",
                "request.principal.role",
            ),
        ),
    ),
    Mutant(
        "stale_denial",
        "A lagging node denies a write that a new role permits.",
        lambda _seed: test_revocation.test_lagging_follower_does_not_deny_new_writer(),
        (Edit(authorization, "_needs_barrier", "return True", "return False"),),
    ),
    Mutant(
        "read_role_writes",
        "A role's read permission also permits writes.",
        check_roles,
        (Edit(access.Permissions, "__init__", "row.write", "True"),),
    ),
    Mutant(
        "unassigned_role_stays",
        "Taking a role from a user has no effect.",
        run_workload,
        (Edit(changes, "_change_user", "_without_role(user, op.role)", "user"),),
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
        (Edit(access.Permissions, "check", "op.move", "False"),),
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
        (Edit(list_leases, "_visible_keys", "permissions.reads_all", "True"),),
    ),
)

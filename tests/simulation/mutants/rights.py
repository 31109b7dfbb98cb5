"""The mutants of grants, revocations and owners of leases."""

from dkv.cluster.address_book import AddressBook
from dkv.kv import access
from dkv.kv.reads import list_leases, txn
from dkv.kv.state import State
from dkv.protocol.txn import TxnBody
from dkv_actors.state_machine.watches import Watches
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.permissions.play import play
from tests.simulation.permissions.test_move_leased_key import check_move_of_leased_key
from tests.simulation.permissions.test_no_leak import nothing_leaks
from tests.simulation.scenarios.test_revoked_nodes import only_a_new_key_takes_the_invitation

RIGHTS = (
    Mutant(
        "inner_transaction_unchecked",
        "The check of rights does not look into a transaction inside a transaction.",
        play,
        (Edit(TxnBody, "parts", "yield from op.parts()", "pass"),),
    ),
    Mutant(
        "range_without_an_end_allowed",
        "A range from a permitted key to the end of all keys is taken as permitted.",
        play,
        (Edit(access.Permissions, "covers", 'b"" < end <=', "end <="),),
    ),
    Mutant(
        "move_only_reads_its_source",
        "A name that may only read a prefix can move its keys away.",
        play,
        (Edit(access, "_check_operation", "op.move", "False"),),
    ),
    Mutant(
        "move_takes_a_foreign_lease",
        "A move attaches new keys to a lease of another name.",
        check_move_of_leased_key,
        # A move authorizes each lease by checking a put with an empty value.
        (
            Edit(
                State,
                "check_access",
                "self.leases.by_id",
                '{} if getattr(op, "value", None) == b"" else self.leases.by_id',
            ),
        ),
    ),
    Mutant(
        "revoked_key_with_a_new_certificate",
        "A revoked key works again with a later certificate.",
        play,
        (Edit(access.Access, "is_revoked", "caller.key in self._revoked_keys or ", ""),),
    ),
    Mutant(
        "revoked_node_joins",
        "The revoked key of a removed member takes the next invitation of its name.",
        only_a_new_key_takes_the_invitation,
        (Edit(AddressBook, "is_revoked", "bool(key)", "False"),),
    ),
    Mutant(
        "watch_outlives_its_grant",
        "A poll that waits is not checked again when grants change.",
        play,
        (Edit(Watches, "_authorize", "state.check_access(poll.caller, poll.op)", "None"),),
    ),
    Mutant(
        "retry_reads_without_a_grant",
        "The retry of a transaction gets its reads although the grant was removed.",
        play,
        (Edit(txn, "fill_applied_txn", "state.access.denial_reason(caller, txn)", "None"),),
    ),
    Mutant(
        "grants_not_loaded",
        "A node forgets grants and revocations at a restart and with a snapshot.",
        play,
        (Edit(State, "__init__", "self.records.get(ACCESS_RECORD)", 'b""'),),
    ),
    Mutant(
        "lease_shows_hidden_keys",
        "The owner of a lease sees the names of attached keys that it may not read.",
        nothing_leaks,
        (Edit(list_leases, "_visible_keys", "permissions is None", "True"),),
    ),
)

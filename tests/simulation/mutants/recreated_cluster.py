"""Mutants that make a wiped and recreated cluster accept identifiers from its predecessor.

A random nonce, chosen at bootstrap, normally distinguishes clusters with identical settings.
"""

from dkv.client import _txn as txn
from dkv_actors.core.kv.incarnation import Incarnation
from dkv_actors.core.kv.sessions import Sessions
from dkv_actors.core.kv.state import State
from dkv_actors.core.raft import bootstrap
from dkv_actors.state_machine.watches import Watches
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios.recreated_cluster import check_recreated_cluster


def _mutant(name: str, description: str, edit: Edit) -> Mutant:
    return Mutant(name, description, check_recreated_cluster, (edit,))


RECREATED_CLUSTER = (
    _mutant(
        "sessions_count_from_one",
        "Session ids start at the same value in every cluster, so two clients share a session.",
        Edit(Sessions, "skip_ids", "int.from_bytes(random)", "0"),
    ),
    _mutant(
        "cluster_id_without_nonce",
        "The cluster's id follows from its settings alone, so an old cursor is accepted.",
        Edit(Incarnation, "cluster_id", "return ", "return self.bootstrap_id or "),
    ),
    _mutant(
        "page_token_of_any_cluster",
        "The nonce in a page token is not compared, so a list has pages of two clusters.",
        Edit(State, "check_nonce", "nonce == self.incarnation.nonce", "True"),
    ),
    _mutant(
        "cursor_before_the_nonce",
        "A node validates watch cursors before it has applied the entry with the nonce.",
        Edit(Watches, "add", " and state.is_bootstrapped", ""),
    ),
    _mutant(
        "nonce_not_random",
        "The nonce is the leader's term, which repeats in a new cluster.",
        Edit(bootstrap, "maybe_complete", "raft.me.boot_id", "raft.term"),
    ),
    _mutant(
        "lease_ids_repeat",
        "Clients reuse lease ids, so an old fencing condition is true for a new holder's lock.",
        Edit(txn, "generate_lease_id", "return ", "return MAX_LEASE_ID or "),
    ),
)

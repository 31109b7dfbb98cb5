"""Mutants of transactions, leases, watches and locks, which the reference model must detect."""

from dkv.client._lease import AsyncLease
from dkv.client._locks.contenders import QueuePosition
from dkv.client._locks.lock_permit import LockPermit
from dkv_actors.consensus.lease_expiry import LeaseExpiry
from dkv_actors.consensus.policies import Policies
from dkv_actors.core.kv import compaction
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.entry_budget import EntryBudget
from dkv_actors.core.kv.leases import LeasedKeys, Leases
from dkv_actors.core.kv.reads import list_leases as lease_list
from dkv_actors.core.kv.reads.watch_poll import WatchPoll
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.txn import TxnEvaluator
from dkv_actors.gateway import admission
from dkv_actors.state_machine.watches import Watches
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_feature_levels
from tests.simulation.scenarios.test_large_writes import check_deferred_writes_execute_once
from tests.simulation.scenarios.test_lease_share import check_lease_fair_share
from tests.simulation.scenarios.test_reads_change_nothing import read_at_one_replica
from tests.support.actors.entry_budget import check_entries_stay_within_budget
from tests.support.simulator import fault_profiles

# The leader forgets the next expiry deadline as soon as it proposes the EXPIRE entry for it.
EXPIRY_FORGOTTEN = (
    Edit(LeaseExpiry, "propose", "self._last_expire_index = raft.log.last.index", "return True"),
    Edit(
        Policies,
        "run_maintenance",
        "leading.lease_expiry.propose(self._next_expiry)",
        "if leading.lease_expiry.propose(self._next_expiry): self._next_expiry = NextExpiry(0)",
    ),
)

DATA_MODEL = (
    # -- the budget of an entry ------------------------------------------------------------------
    Mutant(
        "budget_is_per_operation",
        "Each operation gets a whole budget, so an entry can write without bound.",
        check_entries_stay_within_budget,
        (Edit(EntryBudget, "spend", "self._spent = total", "pass"),),
    ),
    Mutant(
        "budget_ignores_values",
        "An entry can copy any number of large values.",
        check_entries_stay_within_budget,
        (Edit(EntryBudget, "spend", "total.value_bytes > max_value_bytes", "False"),),
    ),
    Mutant(
        "deferred_request_starts_over",
        "A deferred request executes its finished operations again.",
        check_deferred_writes_execute_once,
        (Edit(Applier, "_execute", "if unfinished else", "if False else"),),
    ),
    Mutant(
        "deferred_request_lacks_session",
        "Writes without a session share a request with a deferred one, and execute twice.",
        check_deferred_writes_execute_once,
        (Edit(admission, "_grouping_key", "(ops.DeleteRange, ops.LeaseRevoke)", "()"),),
    ),
    Mutant(
        "restart_forgets_orphans",
        "After a restart, a replica keeps the remaining keys of a large lease that has ended.",
        check_entries_stay_within_budget,
        (Edit(State, "mark_loaded", "self.leased_keys.find_orphans(self.leases.by_id)", "pass"),),
    ),
    # -- transactions ----------------------------------------------------------------------------
    Mutant(
        "compare_sees_an_operation",
        "A nested compare sees that an earlier operation of its transaction has deleted a key.",
        fault_profiles.TRANSACTIONS,
        (
            Edit(
                TxnEvaluator,
                "_compare_holds",
                '    if target == "count":',
                '    keys = [k for k in keys if self.changes.get(k, KeyWrite(b"")).value != None]\n'
                '    if target == "count":',
            ),
        ),
    ),
    Mutant(
        "rejected_transaction_writes",
        "A rejected transaction keeps the writes that preceded the failing operation.",
        fault_profiles.TRANSACTIONS,
        (
            Edit(
                Applier,
                "_transact",
                "    branch = evaluator.evaluate(txn)\n",
                "    try:\n        branch = evaluator.evaluate(txn)\n"
                "    except OperationRejectedError:\n        self._write(evaluator.changes)\n"
                "        raise\n",
            ),
        ),
    ),
    Mutant(
        "level_not_checked_in_transaction",
        "A replica evaluates a compare that the cluster's feature level does not allow yet.",
        test_feature_levels.target_waits_for_its_level,
        (
            Edit(
                Applier,
                "_parse_txn",
                "self._state.validator",
                "type(self._state.validator)(self._state.limits.requests, 2**62)",
            ),
        ),
    ),
    Mutant(
        "level_not_checked_at_apply",
        "A replica executes an operation that the cluster's feature level does not allow yet.",
        test_feature_levels.operation_waits_for_its_level,
        (
            Edit(
                Applier,
                "_execute",
                "state.validator.parse",
                "type(state.validator)(state.limits.requests, state.feature_level + 1).parse",
            ),
        ),
    ),
    # -- leases ----------------------------------------------------------------------------------
    Mutant(
        "lease_quota_not_restored",
        "After a restart, existing leases do not count towards their owner's quota.",
        check_lease_fair_share,
        (Edit(Leases, "__init__", "[record.owner for record in self._by_id.values()]", ""),),
    ),
    Mutant(
        "long_leases_take_the_reserve",
        "Long leases can fill the whole limit, after which nobody can lock.",
        check_lease_fair_share,
        (Edit(Leases, "has_room", "free_count -= limits.leases_reserved", "pass"),),
    ),
    Mutant(
        "expiry_deadline_cleared_at_append",
        "A leader clears its expiry deadline when it appends an EXPIRE entry. If that entry is "
        "lost and the node is reelected, leases never expire.",
        fault_profiles.NEW_LEADERS,
        EXPIRY_FORGOTTEN,
    ),
    Mutant(
        "no_grace_period_after_election",
        "A new leader lets leases expire before their holders have had time to find it.",
        fault_profiles.NEW_LEADERS,
        (Edit(LeaseExpiry, "__init__", "raft.now.us + self._grace_us", "0"),),
    ),
    Mutant(
        "lease_keys_in_set_order",
        "A lease's keys are deleted in hash order (etcd #6558). CRC32 keeps the run deterministic.",
        fault_profiles.LEASES,
        (
            Edit(
                LeasedKeys, "keys", "tuple(", "(lambda k: sorted(k, key=__import__('zlib').crc32))("
            ),
        ),
    ),
    Mutant(
        "plain_put_keeps_the_lease",
        "A put without a lease leaves its key attached, so the key is deleted with the old lease.",
        fault_profiles.LEASES,
        (
            Edit(
                State,
                "add_version",
                "lease if put_count",
                "(lease or self.leased_keys.lease_by_key.get(key, 0)) if put_count",
            ),
        ),
    ),
    Mutant(
        "ttl_counted_from_response",
        "A holder counts the TTL from the renewal's response instead of from its request.",
        fault_profiles.LEASES,
        (Edit(AsyncLease, "_renew", "self._renewed_at = sent_at", "self._renewed_at = clock()"),),
    ),
    Mutant(
        "lease_page_detaches_keys",
        "Reading a page of a lease's keys detaches the keys of the earlier pages.",
        read_at_one_replica,
        (
            Edit(
                lease_list,
                "_read_lease",
                "    count = ",
                "    for key in {*state.leased_keys.keys(lease)} - {*keys}:\n"
                "        state.leased_keys.attach(key, 0)\n    count = ",
            ),
        ),
    ),
    # -- watches ---------------------------------------------------------------------------------
    Mutant(
        "recent_changes_survive_a_snapshot",
        "Watches trust the changes in memory after a snapshot was installed, and miss its changes.",
        fault_profiles.WATCHES_WITH_SNAPSHOTS,
        (
            Edit(
                Watches, "replace_state", "self._begin_recording(state)", "state.start_recording()"
            ),
        ),
    ),
    Mutant(
        "deletion_at_compacted_dropped",
        "Compaction deletes the tombstones of the revision where a watch may begin (etcd #18089).",
        fault_profiles.WATCHES,
        (
            Edit(
                compaction,
                "_purge_round",
                "through_id - MAX_SUB_REVISIONS",
                "through_id",
            ),
        ),
    ),
    Mutant(
        "watch_progress_before_apply",
        "A watch reports progress to a revision that the node has not applied (etcd #15220).",
        fault_profiles.WATCHES,
        (
            Edit(
                WatchPoll,
                "pack_response",
                "    cursor = ",
                "    self.position += MAX_SUB_REVISIONS * (self.position == state.last_id)\n"
                "    cursor = ",
            ),
        ),
    ),
    Mutant(
        "cursor_skips_the_rest",
        "A response that ends in the middle of a revision has a cursor that skips the rest of it.",
        fault_profiles.WATCHES,
        (
            Edit(
                WatchPoll,
                "read",
                "ids[count] - 1",
                "last_id_in((ids[count] - 1) // MAX_SUB_REVISIONS)",
            ),
        ),
    ),
    # -- locks -----------------------------------------------------------------------------------
    Mutant(
        "no_list_after_waiting",
        "A waiter takes the lock when its predecessor leaves, without listing the queue again.",
        fault_profiles.LOCKS,
        (
            Edit(
                LockPermit,
                "_wait_until_first",
                "await self._wait_until_dequeued(predecessor)",
                "return await self._wait_until_dequeued(predecessor)",
            ),
        ),
    ),
    Mutant(
        "fence_ignores_the_lease",
        "The fencing condition stays true after a put detaches the holder's key from its lease.",
        fault_profiles.LOCK_TAMPERING,
        (Edit(QueuePosition, "_parts", 'TxnCompare("lease", "=", self.lease, self.key),', ""),),
    ),
    Mutant(
        "fence_valid_after_reattach",
        "A former holder's fencing condition becomes true again when its key is reattached.",
        fault_profiles.LOCK_TAMPERING,
        (
            Edit(
                QueuePosition,
                "_parts",
                'TxnCompare("version", "<", self.version + 2, self.key),',
                "",
            ),
        ),
    ),
    Mutant(
        "holder_watches_only_deletes",
        "A holder is not notified when a put detaches its key from its lease.",
        fault_profiles.LOCK_TAMPERING,
        (
            Edit(
                QueuePosition, "survives", " and bool(parse_lock_name(event.key, event.lease))", ""
            ),
        ),
    ),
    Mutant(
        "holder_not_notified",
        "A holder whose key has left the queue goes on renewing its lease.",
        fault_profiles.LOCK_TAMPERING,
        (
            Edit(
                LockPermit,
                "_watch_own_key",
                "self._lease.mark_lost(reason)",
                "await self._lease.lost.wait()",
            ),
        ),
    ),
    Mutant(
        "waiter_watches_only_deletes",
        "A waiter keeps waiting after a put detaches its predecessor's key from its lease.",
        fault_profiles.LOCK_TAMPERING,
        (
            Edit(
                LockPermit,
                "_wait_until_first",
                "self._wait_until_dequeued(predecessor)",
                "AsyncWatch(self._kv, self._polls, predecessor.key, "
                'revision=predecessor.revision + 1, only="deletes").next()',
            ),
        ),
    ),
)

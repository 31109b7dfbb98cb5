"""Mutants of `take`, of leases that keep their keys, and of the compare target `present`."""

from dkv.client import _txn as client_txn
from dkv_actors.core.kv import txn
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.leases import LeaseRecord
from dkv_actors.core.kv.reads import backup, taken_keys
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.take import KeyChooser
from dkv_actors.core.kv.txn import TxnEvaluator
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import (
    test_keeping_leases,
    test_kept_keys,
    test_sequential_keys,
    test_txn_model,
)

_MODEL = test_txn_model.test_state_machine_matches_model

TAKE = (
    Mutant(
        "take_ignores_markers",
        "A key is taken although another holder's marker has a lease.",
        _MODEL,
        (Edit(KeyChooser, "choose", "markers + name in leased", "False"),),
    ),
    Mutant(
        "take_ignores_earlier_changes",
        "A key is taken although its transaction has just deleted it.",
        _MODEL,
        (Edit(KeyChooser, "_is_changed", "op.prefix + name in changed", "False"),),
    ),
    Mutant(
        "take_ignores_end",
        "A key beyond `end`, such as a job that is not due, is taken.",
        _MODEL,
        (Edit(KeyChooser, "choose", 'not b"" < op.end <= name', "True"),),
    ),
    Mutant(
        "take_ignores_the_leaders_clock",
        "Keys are taken before `not_before_ms`.",
        _MODEL,
        (Edit(KeyChooser, "choose", "elif may_take and", "elif"),),
    ),
    Mutant(
        "empty_take_grants_its_lease",
        "A take that finds nothing still writes a lease.",
        _MODEL,
        (
            Edit(TxnEvaluator, "_take", "if names and op.ttl_ms", "if op.ttl_ms"),
            # The table of handlers still has the original method.
            Edit(
                TxnEvaluator,
                "_evaluate_branch",
                "_HANDLERS[type(op)]",
                "TxnEvaluator._take if type(op) is ops.Take else _HANDLERS[type(op)]",
            ),
        ),
    ),
    Mutant(
        "take_returns_current_values",
        "A retry returns the notes as they are now.",
        _MODEL,
        (
            Edit(
                taken_keys,
                "read_taken",
                "values.get(op.notes + name) if op.notes else None",
                "(yield from _read_values(state, keys, state.last_id)).get(op.notes + name)",
            ),
        ),
    ),
    Mutant(
        "end_of_take_deletes_markers",
        "An interrupted holder leaves no trace.",
        _MODEL,
        (Edit(txn, "end_of_lease", "state.keeps_keys(lease)", "False"),),
    ),
    Mutant(
        "renewal_makes_lease_ordinary",
        "A lease stops keeping its keys once it has been renewed.",
        _MODEL,
        (Edit(Applier, "_renew", "self._state.keeps_keys(op.lease)", "False"),),
    ),
    Mutant(
        "restart_makes_lease_ordinary",
        "A replica does not store that a lease keeps its keys.",
        _MODEL,
        (Edit(LeaseRecord, "pack", "if self.keeps_keys else", "if False else"),),
    ),
    Mutant(
        "backup_makes_lease_ordinary",
        "A job that was running at a backup does not count as interrupted after the restore.",
        test_kept_keys.test_lease_keeps_its_keys_after_a_restore,
        (Edit(backup, "_add_leases", "keeping_leases.append(lease)", "pass"),),
    ),
    Mutant(
        "backup_forgets_ended_leases",
        "At an earlier restore point, a job that ran briefly does not count as interrupted.",
        lambda _: test_keeping_leases.test_each_restore_point_has_the_leases_that_kept_their_keys(),
        (Edit(backup, "_leases_used_by", "state.leases.recently_ended.get(lease)", "None"),),
    ),
    Mutant(
        "level_6_stores_the_kind_of_a_lease",
        "A restore leaves a flag in a lease that level 6 ignores.",
        test_kept_keys.test_restore_at_level_6_makes_the_lease_ordinary,
        (Edit(State, "set_feature_level", "self.leases.make_ordinary()", "pass"),),
    ),
    Mutant(
        "present_misses_puts",
        "A name looks free although its transaction has just reserved it.",
        _MODEL,
        (Edit(TxnEvaluator, "_is_present", "insort(self._put_keys, key)", "pass"),),
    ),
    Mutant(
        "present_misses_deletes",
        "A name looks taken although its transaction has just freed it.",
        _MODEL,
        (Edit(TxnEvaluator, "_is_present", "key not in self.changes", "True"),),
    ),
    Mutant(
        "sequential_key_ignores_markers",
        "A job that is put after a take in one transaction is reported with a wrong id.",
        test_sequential_keys.test_sequential_put_reports_its_key_after_any_operations,
        (Edit(client_txn, "_count_changes", "len(result[0])", "0"),),
    ),
)

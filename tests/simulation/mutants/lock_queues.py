"""Mutants of the index of lock queues, and of the way in which a waiter confirms its turn."""

from dkv.client.lock import _Contender
from dkv.kv import lock_queues
from dkv.kv.keys import Keys
from tests.simulation.mutants import Edit, Mutant
from tests.support.simulator import fault_profiles

LOCK_QUEUES = (
    Mutant(
        "lock_queue_ordered_by_last_put",
        "A put that keeps a contender's lease moves it to the end of the queue.",
        fault_profiles.LOCK_TAMPERING,
        (
            Edit(
                lock_queues,
                "_entry",
                "(lock_id, create_revision)",
                "(lock_id, _version_id // 4_096)",
            ),
        ),
    ),
    Mutant(
        "detached_key_stays_in_lock_queue",
        "A contender stays in the index when a put detaches it from its lease.",
        fault_profiles.LOCK_TAMPERING,
        (
            Edit(
                Keys,
                "set_latest",
                "if old_lease:",
                "if old_lease and (lease or not is_live(latest)):",
            ),
        ),
    ),
    Mutant(
        "waiter_does_not_confirm_its_key",
        "A waiter takes the lock once nobody is ahead, although its own key has left the queue.",
        fault_profiles.LOCK_TAMPERING,
        (Edit(_Contender, "_confirm", "[is_untouched]", "[]"),),
    ),
)

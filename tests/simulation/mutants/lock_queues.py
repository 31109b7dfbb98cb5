"""Mutants of the index of lock queues, and of the way in which a waiter confirms its turn."""

from dkv.client._locks.lock_permit import LockPermit
from dkv_actors.core.kv import lock_queues
from dkv_actors.core.kv.keys import Keys
from tests.simulation.mutants import Edit, Mutant
from tests.simulation.scenarios import test_lock_queue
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
        (
            Edit(
                LockPermit,
                "_wait_until_first",
                "self._find_predecessor()",
                "self._find_predecessor(await self._queue.read(before=self.token))",
            ),
        ),
    ),
    Mutant(
        "late_response_grants_lock",
        "A paused waiter takes the lock from an old response, although its lease was revoked.",
        lambda _seed: test_lock_queue.test_late_response_does_not_grant_lock(
            "revoked", "suspended"
        ),
        (Edit(LockPermit, "_poll_for_handover", "delay <= max_delay", "True"),),
    ),
    Mutant(
        "any_holder_grants_lock",
        "A waiter takes the lock although the response names another holder.",
        fault_profiles.LOCKS,
        (
            Edit(
                LockPermit,
                "_poll_for_handover",
                "holder.lease != self._lease.id or holder.mod_revision != self.token",
                "False",
            ),
        ),
    ),
)

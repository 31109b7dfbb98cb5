"""An application that tampers with a lock's keys, and then often tries to undo the change."""

from dkv.client import Do, RawPrefix, Rejected
from dkv.client._txn import generate_lease_id
from tests.support.simulator.randomized.applications.application import Application
from tests.support.simulator.randomized.checks.locks import LOCK

_QUEUE_PREFIX = LOCK + b"/"
_COPY_PREFIX = b"app/aside/"
_SCRATCH_KEY = b"app/meddled"


class Meddler(Application):
    async def work(self) -> bool:
        await self.random_sleep(1.0)
        await meddle(self)
        return True


async def meddle(app: Application) -> None:
    """Apply a random sequence of transactions to the key of the lock's holder or of a waiter."""
    rng = app.rng
    # The test oracle knows the lock's current keys. The oldest leased key is the holder's.
    keys = app.oracle.locks.keys()
    leased_items = sorted(
        (item for item in keys if item.lease), key=lambda item: item.create_revision
    )
    if app.is_finishing or not leased_items:
        return
    victim = rng.choice((leased_items[0], rng.choice(leased_items)))
    other_lease = generate_lease_id(rng)
    key = victim.key
    lease = victim.lease
    value = app.unique_value()
    copy_key = _COPY_PREFIX + key.removeprefix(_QUEUE_PREFIX)
    restore = Do.put(key, value, lease=lease)
    foreign_key = _QUEUE_PREFIX + rng.choice(
        (b"7", b"x", b"inner/%x" % other_lease, b"0%x" % other_lease)
    )
    # Each list is one transaction, and `Do` builds its operations.
    sequences = (
        ([Do.put(key, value)], [restore]),
        ([Do.put(key, value)], [Do.put(key, value)], [restore]),
        ([Do.put(key, value)], [Do.lease_revoke(lease)], [Do.lease_grant(lease, 4), restore]),
        ([Do.lease_grant(other_lease, 2), Do.put(key, value, lease=other_lease)], [restore]),
        ([Do.put(key, value, lease=rng.choice(leased_items).lease)], [restore]),
        (
            [Do.put(key, value, ignore_lease=True)],
            [Do.put(key, None, ignore_lease=True)],
            [restore],
        ),
        ([Do.delete(key)], [restore]),
        ([Do.delete_prefix(_QUEUE_PREFIX)], [restore]),
        ([Do.put(copy_key, value)], [Do.copy(RawPrefix(copy_key), RawPrefix(key))], [restore]),
        (
            [Do.copy(_QUEUE_PREFIX, _COPY_PREFIX, move=True)],
            [Do.copy(_COPY_PREFIX, _QUEUE_PREFIX, move=True)],
        ),
        (
            [Do.lease_grant(other_lease, 2), Do.put(foreign_key, value, lease=other_lease)],
            [Do.put(foreign_key, value)],
        ),
        (
            [
                Do.lease_grant(other_lease, 2),
                Do.put(_QUEUE_PREFIX + b"%x" % other_lease, value, lease=other_lease),
            ],
        ),
    )
    for index, step in enumerate(rng.choice(sequences)):
        try:
            # The first write makes the transaction unique.
            await app.kv.txn(then=[Do.put(_SCRATCH_KEY, app.unique_value()), *step])
        except Rejected:
            # A disk is full, or the lease or key has been deleted in the meantime.
            if not index:
                # The first step failed, so the lock checker does not regard the victim as tampered
                # with. It would report the effects of the later steps as a bug in the lock.
                return
        if rng.random() < 0.25:
            return
        await app.random_sleep(rng.choice((0.0, 0.3)))

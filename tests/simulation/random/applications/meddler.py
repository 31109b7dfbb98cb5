"""Writes to the keys of a lock in every way, and then often tries to undo that."""

from dkv.client import Do, Rejected
from dkv.client.txn import generate_lease_id
from tests.simulation.random.applications.application import Application
from tests.simulation.random.checks.locks import LOCK

_QUEUE = LOCK + b"/"
_ASIDE = b"app/aside/"
_SCRATCH = b"app/meddled"


class Meddler(Application):
    async def work(self) -> bool:
        await self.rest(1.0)
        await meddle(self)
        return True


async def meddle(app: Application) -> None:
    dice = app.dice
    keys = app.referee.locks.keys()
    leased = sorted((item for item in keys if item.lease), key=lambda item: item.created)
    if app.is_calm or not leased:
        return
    victim = dice.choice((leased[0], dice.choice(leased)))
    other = generate_lease_id(dice)
    key = victim.key
    lease = victim.lease
    value = app.unique()
    aside = _ASIDE + key.removeprefix(_QUEUE)
    back = Do.put(key, value, lease=lease)
    foreign = _QUEUE + dice.choice((b"7", b"x", b"inner/%x" % other, b"0%x" % other))
    stories = (
        ([Do.put(key, value)], [back]),
        ([Do.put(key, value)], [Do.put(key, value)], [back]),
        ([Do.put(key, value)], [Do.revoke(lease)], [Do.grant(lease, 4), back]),
        ([Do.grant(other, 2), Do.put(key, value, lease=other)], [back]),
        ([Do.put(key, value, lease=dice.choice(leased).lease)], [back]),
        ([Do.put(key, value, keep_lease=True)], [Do.put(key, None, keep_lease=True)], [back]),
        ([Do.delete(key)], [back]),
        ([Do.delete_prefix(_QUEUE)], [back]),
        ([Do.put(aside, value)], [Do.copy(aside, key)], [back]),
        ([Do.copy(_QUEUE, _ASIDE, move=True)], [Do.copy(_ASIDE, _QUEUE, move=True)]),
        ([Do.grant(other, 2), Do.put(foreign, value, lease=other)], [Do.put(foreign, value)]),
        ([Do.grant(other, 2), Do.put(_QUEUE + b"%x" % other, value, lease=other)],),
    )
    for number, step in enumerate(dice.choice(stories)):
        try:
            # The first write makes the transaction unique.
            await app.kv.txn(then=[Do.put(_SCRATCH, app.unique()), *step])
        except Rejected:  # a disk is full, or a lease or key has gone meanwhile
            if not number:
                return  # the key is still in the queue, so nothing would excuse its holder
        if dice.random() < 0.25:
            return
        await app.rest(dice.choice((0.0, 0.3)))

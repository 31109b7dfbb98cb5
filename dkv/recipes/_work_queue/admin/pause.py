"""Pauses and resumes a queue. `Taker` is what honours the pause.

Resuming overwrites the key with a pause that has ended by every host's clock. Its timestamp then
tells `check` since when the workers have had the chance to catch up.
"""

from dkv._pause import Pause, begin_pause, encode_pause, parse_pause
from dkv._unix_time import EPOCH
from dkv.client import AsyncClient, Do, If, Rejected
from dkv.recipes._base import is_out_of_space, read_now
from dkv.recipes._work_queue.feature_level import explain_level, require_level
from dkv.recipes._work_queue.keys import QueueKeys

_ENDED = encode_pause(Pause(EPOCH, EPOCH))


async def pause_queue(kv: AsyncClient, queue: QueueKeys, duration: float | None) -> Pause:
    """Begin a pause, or replace the end of the current one."""
    while True:
        item = await kv.get(queue.pause, consistency="linearizable")
        pause = begin_pause(read_now(kv), duration, parse_pause(item) if item else None)
        is_unchanged = If.mod_revision(queue.pause) == (item.mod_revision if item else 0)
        with explain_level(f"pause queue {queue.name!r}"):
            outcome = await kv.txn(
                [require_level(queue.pause), is_unchanged],
                [Do.put(queue.pause, encode_pause(pause)), Do.get(queue.pause)],
            )
        if outcome:
            return parse_pause(outcome.results[-1])


async def resume_queue(kv: AsyncClient, queue: QueueKeys) -> bool:
    """End the pause, and return whether there was one."""
    while True:
        item = await kv.get(queue.pause, consistency="linearizable")
        if item is None or not parse_pause(item).is_active(read_now(kv)):
            return False
        is_unchanged = If.mod_revision(queue.pause) == item.mod_revision
        try:
            outcome = await kv.txn([is_unchanged], [Do.put(queue.pause, _ENDED)])
        except Rejected as error:
            if not is_out_of_space(error):
                raise
            # It may be the paused queue that has filled the space.
            outcome = await kv.txn([is_unchanged], [Do.delete(queue.pause)])
        if outcome:
            return True

"""What workers record for operators: why a job has failed, and where its dead letter is.

Both are writes of their own, which the storage quota rejects. In one transaction with the job's
move, a reason could take the place of the job's claim in the quota's margin, and keep it for good.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from msgspec.structs import asdict

from dkv._stored_json import decode_or_none
from dkv.client import AsyncClient, Do, If, RequestError
from dkv.recipes._base import TRANSIENT_ERRORS, is_out_of_space, to_bytes, to_text
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys, hash_name
from dkv.recipes._work_queue.reason import (
    INTERRUPTED,
    Reason,
    escape_surrogates,
)

# The reason of a retry sorts before this, because its first field is `attempt`.
_FIRST_LETTERS_REASON = b'{"b'


def parse_reason(value: bytes) -> Reason:
    """Decode a reason's key. Any other value gives an empty reason."""
    return decode_or_none(value, Reason) or Reason()


async def read_last_reason(kv: AsyncClient, job: JobKeys) -> Reason | None:
    """Return why a job has failed just before it came to its position, if that was recorded."""
    with suppress(RequestError):
        item = await kv.get(job.reason) if job.reason else None
        if item and item.value and item.value.startswith(b'{"attempt":%d,' % job.earlier_failures):
            return parse_reason(item.value)
    return None


async def read_crash_reason(kv: AsyncClient, job: JobKeys, revision: int) -> Reason:
    """Describe the last crash of a job that was claimed again at a revision.

    The worker has counted that crash in advance, when the claim's key still had its name. The host
    stays empty if that version has left the history.
    """
    with suppress(RequestError):
        count = await kv.get(job.attempts, revision=revision)
        if count and (claim := await kv.get(job.claim, revision=count.mod_revision)):
            return Reason(INTERRUPTED, host=escape_surrogates(to_text(claim.value or b"")))
    return Reason(INTERRUPTED)


async def move_with_reason(
    kv: AsyncClient, move: Callable[[], Awaitable[bool]], target: JobKeys, reason: Reason | None
) -> bool:
    """Return the result of `move`, and store the reason if the job has arrived."""
    if not reason:
        return await move()
    key = target.reason
    assert key
    if target.dead_attempts is None:
        # In a dead-letter queue, a letter keeps the reason for which it came there.
        fields = {"attempt": target.earlier_failures, **asdict(reason)}
        put = Do.put(key, msgspec.json.encode(fields))
        put = Do.txn([If.value(key) > _FIRST_LETTERS_REASON], otherwise=[put])
    else:
        put = Do.put(key, msgspec.json.encode(reason))

    async def record() -> bool:
        """Return whether the reason needs no second try."""
        try:
            return bool(await kv.txn([If.exists(target.job)], [put]))
        except RequestError as error:
            return is_out_of_space(error) or not isinstance(error, TRANSIENT_ERRORS)

    # The two writes usually share a message, so that nobody sees the job without its reason.
    is_moved, is_recorded = await asyncio.gather(move(), record())
    if is_moved and not is_recorded:
        await record()
    return is_moved


async def register_queue(kv: AsyncClient, queue: QueueKeys, dead_letters: QueueKeys) -> None:
    """Let the commands find a dead-letter queue that has not the default name, if possible."""
    if dead_letters.name != queue.default_dead_letter_name:
        key = queue.dead_letter_names + hash_name(dead_letters.name)
        with suppress(RequestError):
            await kv.txn([If.absent(key)], [Do.put(key, to_bytes(dead_letters.name))])

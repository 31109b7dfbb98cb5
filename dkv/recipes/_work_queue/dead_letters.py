"""What workers record for operators: why a job has failed, and where its dead letter is.

Both are writes of their own, which the storage quota rejects. In one transaction with the job's
move, a reason could take the place of the job's claim in the quota's margin, and keep it for good.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from traceback import walk_tb
from types import FrameType

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from dkv._stored_json import decode_or_none
from dkv.client import AsyncClient, Do, If, RequestError
from dkv.recipes._base import TRANSIENT_ERRORS, is_out_of_space, to_bytes, to_text
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys, hash_name

INTERRUPTED = "interrupted"
RETRY_CALLED = "retry called"
FAIL_CALLED = "fail called"
# The reason of a retry sorts before this, because its first field is `attempt`.
_FIRST_LETTERS_REASON = b'{"b'
_MAX_LOCATION_LENGTH = 300


class Reason(Struct, frozen=True):
    """Why a job's last attempt has failed. It is stored as JSON.

    It lacks the exception's message, which may quote a secret.

    Attributes:
        error: The name of the exception's type, `INTERRUPTED`, `RETRY_CALLED` or `FAIL_CALLED`.
        location: The file, line and function that raised the exception, outside libraries if
            possible.
        host: The worker's host name and process id. It is empty if that is not known.
        time_ms: The Unix time at which the job became a dead letter, or 0 for a retry. For a job
            that is postponed without an attempt, it is the time from which that has waited.
    """

    error: str = ""
    location: str = ""
    host: str = ""
    time_ms: int = 0


def describe_failure(error: BaseException) -> Reason:
    """Return the part of a reason that an exception knows, without keeping its frames alive."""
    location = own_location = ""
    for frame, line in walk_tb(error.__traceback__):
        location = f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
        if not _is_in_library(frame):
            own_location = location
    location = own_location or location
    return Reason(_printable(type(error).__name__), _printable(location[-_MAX_LOCATION_LENGTH:]))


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
            return Reason(INTERRUPTED, host=_printable(to_text(claim.value or b"")))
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


def _is_in_library(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = "site-packages" in frame.f_code.co_filename
    return is_installed or package == "dkv" or package in sys.stdlib_module_names


def _printable(text: str) -> str:
    """Escape the surrogates of a file name, which JSON cannot hold."""
    return text.encode(errors="backslashreplace").decode()

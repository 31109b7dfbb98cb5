"""Builds the operation that adds a job, with its delay and its unique name."""

import math
from datetime import datetime
from typing import Self

from dkv import lowlevel
from dkv.client import AsyncClient, Code, Compare, Do, Invalid, Outcome, Page, Uncertain
from dkv.recipes._base import Key, to_text
from dkv.recipes._checks import check_seconds
from dkv.recipes._work_queue.feature_level import require_level
from dkv.recipes._work_queue.keys import MAX_DUE_MS, QueueKeys, encode_due, hash_name


class JobId(str):
    """The id that a `put` with a unique name returns.

    Attributes:
        added: Whether the job was added. If not, this is the id of the job that has the name.
    """

    __slots__ = ("added",)
    added: bool

    def __new__(cls, text: str, *, added: bool = True) -> Self:
        job_id = super().__new__(cls, text)
        job_id.added = added
        return job_id


def find_due_ms(kv: AsyncClient, delay: float | None, at: datetime | None) -> int | None:
    """Return the Unix time that the arguments of `put` ask for, or None if it is not ahead."""
    if delay is None and at is None:
        return None
    now = lowlevel.wall_time(kv)
    if at is None:
        assert delay is not None
        check_seconds("delay", delay)
        due = now + min(delay, MAX_DUE_MS)
    elif delay is not None:
        raise Invalid(Code.BAD_REQUEST, "pass either `delay` or `at`, not both")
    elif not isinstance(at, datetime) or at.utcoffset() is None:
        raise Invalid(
            Code.BAD_REQUEST,
            f"`at` is {at!r}; pass a datetime with a time zone, such as `tzinfo=datetime.UTC`",
        )
    else:
        due = at.timestamp()
    if due * 1_000 > MAX_DUE_MS:
        raise Invalid(Code.BAD_REQUEST, "the job would be due after the year 2500")
    return math.floor(due * 1_000) if due > now else None


def _random_suffix(kv: AsyncClient) -> bytes:
    """Return the end of a new job's id."""
    # Lease ids come from the client's random generator, which simulations can seed.
    return b"-%012x" % (kv.lease().id % 2**48)


async def put_plain(kv: AsyncClient, queue: QueueKeys, value: bytes, timeout: float | None) -> str:
    """Add a job without options, and return its id. This costs less than a transaction."""
    suffix = _random_suffix(kv)
    put = lowlevel.ops.Put(queue.jobs, value, sequential=True, suffix=suffix)
    revision = (await kv.execute(put, timeout=timeout)).result
    # This is the number of a revision's first change (docs/protocol.md).
    return f"{revision:016x}-000{suffix.decode()}"


def build_put(
    kv: AsyncClient,
    queue: QueueKeys,
    value: bytes,
    due_ms: int | None,
    unique: Key | None,
    again: bool,
) -> Do:
    """Return an operation that adds a job. Its result is the job's id."""
    if unique is not None:
        if not isinstance(unique, str | bytes):
            raise TypeError(f"`unique` must be str or bytes, not {type(unique).__name__}")
        if not unique:
            raise Invalid(Code.BAD_REQUEST, "`unique` is empty; pass a name such as 'welcome/17'")
        return build_unique_put(queue, value, hash_name(unique), due_ms, again=again)
    if again:
        raise Invalid(Code.BAD_REQUEST, "`again` repeats a unique job, so it needs `unique`")
    if due_ms is None:
        return _put_job(queue.jobs, b"", value, _random_suffix(kv))
    put = _put_job(queue.delayed, encode_due(due_ms) + b"-", value, _random_suffix(kv))
    operation = Do.txn([require_level(queue.delayed)], [put])
    return lowlevel.map_result(operation, lambda outcome: outcome.results[0])


def build_unique_put(
    queue: QueueKeys,
    value: bytes,
    name_hash: bytes,
    due_ms: int | None = None,
    *,
    again: bool = False,
) -> Do:
    """Return an operation that adds a job unless its name is taken. Its result is a `JobId`."""
    lane, start = queue.queued, b""
    if due_ms is not None:
        lane, start = queue.delayed, encode_due(due_ms) + b"-"
    holders = queue.names + name_hash + b"/"
    otherwise = [Do.put(queue.again + name_hash, b"")] if again else []
    operation = Do.txn(
        [is_name_free(queue, name_hash)],
        [
            lowlevel.put_sequential(holders + start, b""),
            _put_job(lane, start, value, b"-u" + name_hash),
        ],
        [*otherwise, Do.list(holders, limit=1, keys_only=True)],
    )

    def find_id(outcome: Outcome) -> JobId:
        result = outcome.results[-1]
        return JobId(result if outcome else _read_holder_id(queue, result), added=bool(outcome))

    return lowlevel.map_result(operation, find_id)


def is_name_free(queue: QueueKeys, name_hash: bytes) -> Compare:
    """Return a condition that also sees the earlier writes of its transaction."""
    return lowlevel.if_present(queue.names + name_hash + b"/", is_prefix=True) == 0


def _put_job(lane: bytes, start: bytes, value: bytes, suffix: bytes) -> Do:
    put = lowlevel.put_sequential(lane + start, value, suffix)
    return lowlevel.map_result(put, lambda key: to_text(key.removeprefix(lane)))


def _read_holder_id(queue: QueueKeys, holders: Page) -> str:
    """Return the id of the job that has made a put a duplicate."""
    if not holders.items:
        message = (
            "transaction was applied, but its other reads left no room for the id of the job that "
            f"already has this unique name in queue {queue.name!r}; read less than 1 MiB"
        )
        raise Uncertain(Code.RESULT_UNAVAILABLE, message, "yes")
    return to_text(queue.find_named_id(holders.items[0].key))

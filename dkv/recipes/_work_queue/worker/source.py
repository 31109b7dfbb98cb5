"""`JobSource`: one queue's part in a request for jobs, and what is known of its pause.

That part is two `take` operations: one for the waiting jobs, and one for the delayed jobs that are
due. While there are both kinds, they take turns to go first.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from dkv import lowlevel
from dkv._pause import Pause, parse_pause
from dkv._unix_time import from_unix_ms, to_unix_ms
from dkv.client import Compare, If, Item
from dkv.lowlevel import TakeResult, ops
from dkv.recipes._work_queue.keys import encode_due, parse_due
from dkv.recipes._work_queue.worker.claim import QueueContext
from dkv.recipes._work_queue.worker.claim_lease import ClaimLease
from dkv.recipes._work_queue.worker.clock import MAX_SKEW_MS

_AFTER_ALL_POSITIONS = b"\xff"


class Outlook(NamedTuple):
    """What a request for jobs has shown of one queue.

    Attributes:
        has_more: Whether further jobs may be available even without a change.
        wake_at: The time on the wall clock from which that is so.
        is_paused: Whether no job is available until the pause ends.
        next_waiting: The position at which a search continues behind thousands of running jobs.
        next_delayed: The same among the delayed jobs.
    """

    has_more: bool = False
    wake_at: float = math.inf
    is_paused: bool = False
    next_waiting: bytes = b""
    next_delayed: bytes = b""


class JobSource:
    """A queue as its workers see it. Many takers can share one object."""

    def __init__(self, context: QueueContext) -> None:
        self.context = context
        self._keys = context.keys
        self._clock = context.clock
        # A process that claims only one job must not pass over the due ones each time.
        self._is_due_first = True
        self._pause: Pause | None = None
        self._pause_revision = 0

    @property
    def is_paused(self) -> bool:
        """Whether the queue was paused when it was last seen, and that pause has not run out."""
        return self._pause is not None and self._pause.is_active(from_unix_ms(self._clock.now_ms()))

    @property
    def has_same_pause(self) -> Compare:
        """A condition that is true until the queue is paused or resumed."""
        return If.mod_revision(self._keys.pause) == self._pause_revision

    def note_pause(self, item: Item | None) -> None:
        """Learn from the pause's key."""
        self._pause = parse_pause(item) if item else None
        self._pause_revision = item.mod_revision if item else 0

    def describe_pause(self) -> Outlook:
        """Return the outlook of a queue that was not asked, because it was paused."""
        has_end = self._pause is None or self._pause.until
        wake_ms = self._pause_end_ms + self._clock.skew_ms + 1 if has_end else math.inf
        return Outlook(wake_at=wake_ms / 1_000, is_paused=True)

    def build_takes(
        self, lease: ClaimLease, count: int, now_ms: int, last: Outlook
    ) -> list[ops.Take]:
        """Return the two operations, which go on from where those of `last` have stopped."""
        keys = self._keys
        holder = lowlevel.default_lock_value(self.context.kv).encode()
        ttl_ms = 0 if lease.is_granted else math.ceil(self.context.ttl * 1_000) or 1
        common = (keys.claims, holder, lease.lease.id, ttl_ms, count)
        # The leader's clock must roughly agree that a pause has ended, or that a job is due.
        waiting = ops.Take(
            keys.jobs,
            *common,
            start=last.next_waiting,
            second_prefix=keys.queued,
            notes=keys.attempts,
            not_before_ms=max(self._pause_end_ms - MAX_SKEW_MS, 0),
        )
        delayed = ops.Take(
            keys.delayed,
            *common,
            start=last.next_delayed,
            end=encode_due(now_ms + 1),
            notes=keys.attempts,
            not_before_ms=max(now_ms - MAX_SKEW_MS, 0),
        )
        return [delayed, waiting] if self._is_due_first else [waiting, delayed]

    def read_results(
        self, takes: Sequence[ops.Take], results: Sequence[TakeResult], sent_ms: int
    ) -> Outlook:
        """Learn from the results of the operations that `build_takes` has returned."""
        was_due_first = takes[0].prefix == self._keys.delayed
        waiting, delayed = reversed(results) if was_due_first else results
        self._clock.compare(sent_ms, waiting.timestamp_ms)
        due_ms = parse_due(delayed.next) if delayed.next else None
        has_due = due_ms is not None and due_ms <= sent_ms and self._clock.skew_ms <= 0
        # A request that an earlier queue has filled gives neither kind its turn.
        if waiting.items or delayed.items or not has_due:
            self._is_due_first = has_due and not was_due_first
        return Outlook(
            has_due or waiting.next is not None,
            math.inf if due_ms is None else wake_time(due_ms),
            False,
            _continue_at(waiting),
            _continue_at(delayed),
        )

    @property
    def _pause_end_ms(self) -> int:
        until = self._pause.until if self._pause else None
        return to_unix_ms(until) if until else 0


def wake_time(due_ms: int) -> float:
    """Return the time on the wall clock at which to ask for a job with this due time."""
    return (due_ms + 1) / 1_000


def _continue_at(result: TakeResult) -> bytes:
    return _AFTER_ALL_POSITIONS if result.next is None else result.next

"""What has happened to each job of a queue, and the guarantees that this must satisfy.

Times come from the monotonic clock, which all processes share. They only put events in order.
"""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from dkv.client import Client
from tests.system.guarantees.queue_worker import BOOKED, QUEUE

DEAD_LETTERS = f"{QUEUE}/dead-letters/.jobs/"
_REASONS = f"{QUEUE}/dead-letters/.reasons/"


class AddedJob(NamedTuple):
    """A job that `put` has added. `revision` is known if it has a unique `name`."""

    kind: str
    id: str
    name: str | None = None
    revision: int = 0


@dataclass
class Attempt:
    """A handler's call. Its claim was certainly held from `start_s` until `end_s`."""

    worker: str
    job_id: str
    was_interrupted: bool
    start_s: float
    end_s: float


class QueueHistory:
    """Collects the reports of `queue_worker`, and the results of the test's own calls.

    Attributes:
        jobs: The jobs, by number.
        attempts: The attempts, by their job's number and their token.
        cancelled_s: When `cancel` returned True, by the job's number.
    """

    def __init__(self) -> None:
        self.jobs: dict[int, AddedJob] = {}
        self.attempts: dict[int, dict[int, Attempt]] = defaultdict(dict)
        self.cancelled_s: dict[int, float] = {}

    def on_start(
        self,
        worker: str,
        number: int,
        job_id: str,
        token: int,
        was_interrupted: bool,
        start_s: float,
        remaining_s: float,
    ) -> None:
        attempt = Attempt(worker, job_id, was_interrupted, start_s, start_s + remaining_s)
        assert self.attempts[number].setdefault(token, attempt) is attempt, "a token was reused"

    def on_end(self, number: int, token: int, end_s: float) -> None:
        attempt = self.attempts[number][token]
        attempt.end_s = min(attempt.end_s, end_s)

    def verify(self, kv: Client) -> str:
        """Check the history against the data of a drained queue, and return a summary."""
        bookings = {int(item.key[len(BOOKED) :]): item for item in kv.list(BOOKED, full=True)}
        dead = [int(item.text.split()[1]) for item in kv.list(DEAD_LETTERS)]
        repeated = [number for number, item in bookings.items() if item.text != "1"]
        assert not repeated, "jobs were booked more than once"
        outcomes = [*bookings, *dead, *self.cancelled_s]
        assert not self.jobs.keys() - outcomes, "jobs were lost"
        assert len(outcomes) == len(set(outcomes)), "jobs have several outcomes"
        assert not {*outcomes, *self.attempts} - self.jobs.keys(), "duplicates were added"

        for number in self.attempts:
            self._check_attempts(number)
        for number in dead:
            was_interrupted = any(each.was_interrupted for each in self.attempts[number].values())
            assert self.jobs[number].kind == "poison" or was_interrupted, f"job {number} is dead"
        self._check_names({number: item.mod_revision for number, item in bookings.items()})

        reasons = {_REASONS + self.jobs[number].id for number in dead}
        keys = {item.key.decode() for item in kv.list(f"{QUEUE}/", keys_only=True)}
        assert not {key for key in keys - reasons if not key.startswith(DEAD_LETTERS)}, "keys leak"

        attempts = [attempt for each in self.attempts.values() for attempt in each.values()]
        interruptions = sum(attempt.was_interrupted for attempt in attempts)
        assert interruptions, "no kill has hit a running job"
        return (
            f"{len(self.jobs)} jobs: {len(bookings)} booked, {len(self.cancelled_s)} cancelled, "
            f"{len(dead)} dead; {len(attempts)} attempts, {interruptions} after an interruption"
        )

    def _check_attempts(self, number: int) -> None:
        attempts = [attempt for _token, attempt in sorted(self.attempts[number].items())]
        assert all(attempt.job_id == self.jobs[number].id for attempt in attempts), attempts
        # A handler whose claim has already expired has no guarantees.
        held = [attempt for attempt in attempts if attempt.start_s < attempt.end_s]
        for earlier, later in pairwise(held):
            assert earlier.end_s <= later.start_s, f"job {number} was held twice at once: {held}"
        if held and number in self.cancelled_s:
            assert held[-1].end_s <= self.cancelled_s[number], f"cancelled job {number} ran: {held}"

    def _check_names(self, booking_revisions: dict[int, int]) -> None:
        holders: dict[str, int] = {}
        for number, job in self.jobs.items():
            if job.name:
                freed_revision = booking_revisions.get(holders.get(job.name, -1), 0)
                assert freed_revision <= job.revision, f"two jobs had the name {job.name}"
                holders[job.name] = number

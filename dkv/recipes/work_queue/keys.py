"""The keys of a work queue.

    NAME/.jobs/POSITION      the job's value
    NAME/.claims/POSITION    exists, with a lease, while the job is claimed or waits for a retry
    NAME/.attempts/ID        how often the job has been claimed at its current position
    NAME/.workers/LEASE      the lock on which idle workers wait

A position starts with a revision in hexadecimal, so key order is queue order. A job's id is its
first position, which the cluster assigns (see `sequential` in `Do.put`).

A retry moves the job to the position REVISION.ATTEMPTS-retry-ID. If each failed job kept its
counter's key instead, a backlog could double in size, which the quota's margin does not allow.
"""

from dkv.client import Code, Event, Invalid
from dkv.recipes.base import Key, name_prefix, to_text

_RETRY_SEPARATOR = b"-retry-"


class QueueKeys:
    """The key prefixes of the queue `name`."""

    def __init__(self, name: Key) -> None:
        prefix = name_prefix(name)
        self.name = to_text(prefix[:-1])
        # Reserving the dot keeps a nested queue, such as NAME/jobs, out of this queue's ranges.
        if b"/." in prefix:
            raise Invalid(
                Code.BAD_REQUEST,
                f"queue name {self.name!r} contains '/.', which is reserved; remove the dot",
            )
        self.all = prefix + b"."
        self.jobs = prefix + b".jobs/"
        self.claims = prefix + b".claims/"
        self.attempts = prefix + b".attempts/"
        self.workers = prefix + b".workers"

    def may_offer_job(self, event: Event) -> bool:
        """Return whether a change may have made a job available."""
        return event.key.startswith(self.jobs if event.kind == "put" else self.claims)


class JobKeys:
    """The keys of the job at one position of a queue."""

    def __init__(self, queue: QueueKeys, position: bytes) -> None:
        self.queue = queue
        retry, _separator, self.id = position.rpartition(_RETRY_SEPARATOR)
        count = retry.partition(b".")[2]
        self.earlier_attempts = int(count) if count.isdigit() else 0
        self.job = queue.jobs + position
        self.claim = queue.claims + position
        self.attempts = queue.attempts + self.id

    def moved_behind(self, revision: int, attempts: int) -> "JobKeys":
        """Return the same job's keys at a position behind all jobs added up to `revision`."""
        return JobKeys(
            self.queue, b"%016x.%d%b%b" % (revision, attempts, _RETRY_SEPARATOR, self.id)
        )

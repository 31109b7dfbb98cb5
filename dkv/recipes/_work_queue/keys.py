"""The keys of a work queue.

    NAME/.jobs/POSITION      the job's value
    NAME/.claims/POSITION    exists, with a lease, while the job is claimed or waits for a retry
    NAME/.attempts/POSITION  exists while the job is claimed, or was interrupted (see `Claim`)
    NAME/.workers/LEASE      the lock on which idle workers wait

A position starts with a revision in hexadecimal, so key order is queue order. A job's id is its
first position, which the cluster assigns (see `sequential` in `Do.put`). It ends in a random
suffix, because jobs that are imported from another cluster may have the same revisions.

A retry moves the job to the position REVISION.FAILURES-retry-ID. If each failed job kept its
counter's key instead, a backlog could double in size, which the quota's margin does not allow.
"""

from dkv.client import Code, Event, Invalid
from dkv.recipes._base import Key, name_prefix, to_bytes, to_text

_RETRY_SEPARATOR = b"-retry-"
# A key has at most 4,096 bytes. This leaves room for the longest: the attempts key of a retry.
_MAX_NAME_BYTES = 4_000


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

    def check_length(self) -> None:
        """Raise `Invalid` if the name is so long that a job could be added, but not finished."""
        length = len(to_bytes(self.name))
        if length > _MAX_NAME_BYTES:
            raise Invalid(
                Code.TOO_LARGE,
                f"the name of queue {self.name[:20]!r}...{self.name[-20:]!r} has {length} bytes; "
                f"use at most {_MAX_NAME_BYTES}",
            )

    def dead_letters(self, name: Key | None) -> "QueueKeys":
        """Return the keys of this queue's dead-letter queue. None selects the default name."""
        keys = QueueKeys(f"{self.name}/dead-letters" if name is None else name)
        if keys.name == self.name:
            raise Invalid(
                Code.BAD_REQUEST,
                f"queue {self.name!r} cannot be its own dead-letter queue; "
                "to retry jobs forever, pass max_attempts=None",
            )
        return keys

    def may_offer_job(self, event: Event) -> bool:
        """Return whether a change may have made a job available."""
        if event.key.startswith(self.claims):
            return event.kind != "put" or not event.lease
        return event.kind == "put" and event.key.startswith(self.jobs)


class JobKeys:
    """The keys of the job at one position of a queue."""

    def __init__(self, queue: QueueKeys, position: bytes) -> None:
        self.queue = queue
        retry, _separator, self.id = position.rpartition(_RETRY_SEPARATOR)
        count = retry.partition(b".")[2]
        self.earlier_failures = int(count) if count.isdigit() else 0
        self.job = queue.jobs + position
        self.claim = queue.claims + position
        self.attempts = queue.attempts + position

    @property
    def description(self) -> str:
        """Names the job in log and error messages."""
        return f"job {to_text(self.id)} of queue {self.queue.name!r}"

    def moved_to(self, queue: QueueKeys, revision: int, failures: int) -> "JobKeys":
        """Return the same job's keys in a queue, behind all jobs added up to `revision`."""
        return JobKeys(queue, b"%016x.%d%b%b" % (revision, failures, _RETRY_SEPARATOR, self.id))

"""The keys of a work queue.

A job's value is in one of three *lanes*. Data from before dkv 2.0 has only the first, which
also holds its retries.

    NAME/.jobs/POSITION       a plain job, or a dead letter in its dead-letter queue
    NAME/.queued/POSITION     a unique job, or a retry without a delay; merged with the first lane
    NAME/.delayed/POSITION    a job that waits for its due time

    NAME/.claims/POSITION     with a lease, the job is running; without, it was interrupted
    NAME/.attempts/POSITION   how often it was interrupted (see `Claim`)
    NAME/.names/HASH/NUMBER   reserves a unique job's name
    NAME/.again/HASH          a put has asked for another run of that name, if it is newer than the
                              running job's claim
    NAME/.reasons/ID          why the job has last failed, or has become a dead letter
    NAME/.results/ID          with a lease, what a finished task of Django has returned
    NAME/.dead-letters/HASH   the name of a dead-letter queue other than the default
    NAME/.imports/SOURCE      how far `dkvctl import` has got with a source's jobs
    NAME/.refused/ID          a job that it has left out, because its unique name was taken
    NAME/.stuck               the position in `.delayed/` of the latest job that could not move to
                              its dead-letter queue; it means nothing once that job has left it
    NAME/.pause               an operator's pause
    NAME/.idle/LEASE          the lock on which idle workers wait
    NAME/.serving/LEASE       a worker that serves other queues too

A job's id is its first position: [DUE-]REVISION-CHANGE-TAG, with hexadecimal numbers. DUE is the
Unix time in milliseconds of a delayed job. The cluster assigns the next two (see `sequential` in
`Do.put`), so key order is queue order. TAG is random, because jobs from another cluster may have
the same revisions. For a unique job, it is "u" and the hash of its name instead.

A job that moves gets the position ORDER.COUNT-retry-ID. ORDER is a revision or a due time, and
COUNT the number of failures. If each failed job had a key for that number, or one that leads from
its id to its position, a backlog could double in size, which the quota's margin does not allow. For
a dead letter, COUNT is ATTEMPTSxORIGIN, and counts as 0. ORIGIN is the hash of the job's queue, or
empty in that queue's default dead-letter queue. If the move to that queue was rejected, COUNT gets
a leading 0.
"""

import re
from base64 import b32encode
from collections.abc import Sequence
from functools import cached_property
from hashlib import sha256

from dkv.client import Code, Invalid
from dkv.recipes._base import Key, name_prefix, to_bytes, to_text

# In data from before dkv 2.0, a retry waits under a claim with this value, which no worker holds.
WAITING_CLAIM = b"waiting for a retry"
_RETRY_SEPARATOR = b"-retry-"
_DEAD_LETTERS_SUFFIX = "/dead-letters"
# A key has at most 4,096 bytes. This leaves room for the longest: a dead letter's attempts key.
_MAX_NAME_BYTES = 4_000
_MAX_SHOWN_ATTEMPTS = 9_999
_ORIGIN_LENGTH = 6
_MAX_CRASH_DIGITS = 8
MAX_DUE_MS = 16**11 - 1
_DUE = re.compile(rb"([0-9a-f]{11})[-.]")
_UNIQUE_ID = re.compile(rb"((?:[0-9a-f]{11}-)?[0-9a-f]{16})-([0-9a-f]{3})-u([a-z2-7]{16})")


def hash_name(name: Key) -> bytes:
    """Return 16 characters that stand for a name of any length."""
    return b32encode(sha256(to_bytes(name)).digest()[:10]).lower()


def encode_due(due_ms: int) -> bytes:
    """Return the start of the positions that are due at a Unix time."""
    return b"%011x" % due_ms


def parse_due(position: bytes) -> int | None:
    """Return the due time of a position in the lane of delayed jobs, or None for any other."""
    match = _DUE.match(position)
    return int(match[1], 16) if match else None


def parse_crashes(count: bytes | None) -> int:
    """Return the failures that the value of an attempts key adds to those in the job's position."""
    return int(count[:_MAX_CRASH_DIGITS]) if count and count.isdigit() else 0


def _encode_count(failures: int, is_doomed: bool) -> bytes:
    return (b"0%d" if is_doomed else b"%d") % failures


def parse_id(position: bytes) -> bytes:
    """Return the id of the job at a position. This is faster than `JobKeys`."""
    return position.rpartition(_RETRY_SEPARATOR)[2]


class QueueKeys:
    """The keys and key prefixes of the queue `name`."""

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
        self.queued = prefix + b".queued/"
        self.delayed = prefix + b".delayed/"
        self.lanes = (self.jobs, self.queued, self.delayed)
        self.claims = prefix + b".claims/"
        self.attempts = prefix + b".attempts/"
        self.names = prefix + b".names/"
        self.again = prefix + b".again/"
        self.reasons = prefix + b".reasons/"
        self.results = prefix + b".results/"
        self.dead_letter_names = prefix + b".dead-letters/"
        self.refused = prefix + b".refused/"
        self.stuck = prefix + b".stuck"
        self.pause = prefix + b".pause"
        self.idle_lock = prefix + b".idle"
        self.serving = prefix + b".serving"
        # The folders whose leased keys show a worker.
        self.worker_folders = (self.idle_lock, self.serving)

    @property
    def default_dead_letter_name(self) -> str:
        """The name of the dead-letter queue, unless the workers choose another."""
        return self.name + _DEAD_LETTERS_SUFFIX

    @property
    def default_origin(self) -> QueueKeys | None:
        """The queue whose default dead-letter queue this is, if its name is that of one."""
        name = self.name.removesuffix(_DEAD_LETTERS_SUFFIX)
        return QueueKeys(name + "/") if name and name != self.name else None

    @cached_property
    def origin(self) -> bytes:
        """What marks this queue's jobs in a dead-letter queue that others may share."""
        return hash_name(self.name)[:_ORIGIN_LENGTH]

    def check_length(self) -> None:
        """Raise `Invalid` if the name is so long that a job could be added, but not finished."""
        length = len(to_bytes(self.name))
        if length > _MAX_NAME_BYTES:
            raise Invalid(
                Code.TOO_LARGE,
                f"the name of queue {self.name[:20]!r}...{self.name[-20:]!r} has {length} bytes; "
                f"use at most {_MAX_NAME_BYTES}",
            )

    def dead_letters(self, name: Key | None) -> QueueKeys:
        """Return the keys of this queue's dead-letter queue. None selects the default name."""
        keys = QueueKeys(self.default_dead_letter_name if name is None else name)
        if keys.name == self.name:
            raise Invalid(
                Code.BAD_REQUEST,
                f"queue {self.name!r} cannot be its own dead-letter queue; "
                "to retry jobs forever, pass max_attempts=None",
            )
        return keys

    def owns(self, letter: JobKeys) -> bool | None:
        """Return whether a dead letter comes from this queue, or None if it does not tell."""
        if origin := letter.dead_origin:
            return origin == self.origin
        if letter.queue.name == self.default_dead_letter_name:
            return True
        # A letter that has a count of attempts, but no mark, is in its default dead-letter queue.
        return None if letter.dead_attempts is None else False

    def find_job(self, key: bytes) -> JobKeys | None:
        """Return the keys of the job whose value `key` holds, or None if it is in no lane."""
        for lane in self.lanes:
            if key.startswith(lane):
                return JobKeys(self, lane, key[len(lane) :])
        return None

    def first_keys(self, job_id: bytes) -> JobKeys:
        """Return the keys that a job has until it moves."""
        if parse_due(job_id) is not None:
            return JobKeys(self, self.delayed, job_id)
        return JobKeys(self, self.queued if _UNIQUE_ID.fullmatch(job_id) else self.jobs, job_id)

    def find_named_id(self, name_key: bytes) -> bytes:
        """Return the id of the job that holds a key under `names`. See `JobKeys.name`."""
        name_hash, _slash, number = name_key.removeprefix(self.names).partition(b"/")
        return b"%b%03x-u%b" % (number[:-3], int(number[-3:], 16) + 1, name_hash)


def describe_queues(queues: Sequence[QueueKeys]) -> str:
    """Name some queues in a message."""
    names = ", ".join(repr(queue.name) for queue in queues)
    return f"queue {names}" if len(queues) == 1 else f"queues {names}"


class JobKeys:
    """The keys of the job at one position of a queue.

    Attributes:
        queue: The queue's keys.
        lane: The prefix of the job's key.
        position: The end of the next three keys.
        job: The key of the job's value.
        claim: The key of its claim.
        attempts: The key that counts its interruptions.
        id: The job's id.
        earlier_failures: How often it failed before it came to this position.
    """

    def __init__(self, queue: QueueKeys, lane: bytes, position: bytes) -> None:
        self.queue = queue
        self.lane = lane
        self.position = position
        self.job = lane + position
        self.claim = queue.claims + position
        self.attempts = queue.attempts + position
        move, _separator, self.id = position.rpartition(_RETRY_SEPARATOR)
        self._count = move.partition(b".")[2]
        self.earlier_failures = int(self._count) if self._count.isdigit() else 0

    @property
    def description(self) -> str:
        """Names the job in log and error messages."""
        return f"job {to_text(self.id)} of queue {self.queue.name!r}"

    @property
    def due_ms(self) -> int | None:
        """The Unix time from which a delayed job may run, or None for any other job."""
        return parse_due(self.position) if self.job.startswith(self.queue.delayed) else None

    @property
    def name(self) -> bytes | None:
        """The key that reserves a unique job's name, or None for any other job.

        `put` writes it as the change before the job, so each follows from the other. No two jobs
        share this key, so one transaction can free a name and reserve it again.
        """
        if not (match := _UNIQUE_ID.fullmatch(self.id)):
            return None
        start, change, name_hash = match.groups()
        return b"%b%b/%b-%03x" % (self.queue.names, name_hash, start, int(change, 16) - 1)

    @property
    def name_hash(self) -> bytes | None:
        """What stands for a unique job's name, or None for any other job."""
        match = _UNIQUE_ID.fullmatch(self.id)
        return match[3] if match else None

    @property
    def again(self) -> bytes | None:
        """The key that asks for another run of a unique job, or None for any other job."""
        name_hash = self.name_hash
        return name_hash and self.queue.again + name_hash

    @property
    def reason(self) -> bytes | None:
        """The key that may say why the job has failed, or None if it has never moved."""
        return self.queue.reasons + self.id if self._count else None

    @property
    def is_doomed(self) -> bool:
        """Whether the job only waits for another try at its move to the dead-letter queue."""
        return self.earlier_failures > 0 and self._count.startswith(b"0")

    @property
    def dead_attempts(self) -> int | None:
        """How often a dead letter was attempted in its queue, or None if that is not known."""
        attempts, separator, _origin = self._count.partition(b"x")
        return int(attempts) if separator and attempts.isdigit() else None

    @property
    def dead_origin(self) -> bytes:
        """`QueueKeys.origin` of the queue that a dead letter comes from, or empty if unmarked."""
        return self._count.partition(b"x")[2]

    @property
    def position_suffix(self) -> bytes:
        """What follows ORDER in a new position that keeps the job's count and id."""
        return b".%b%b%b" % (self._count or b"0", _RETRY_SEPARATOR, self.id)

    def in_order_of_ack(self, *, has_attempts: bool) -> list[bytes]:
        """Return the keys that an acknowledgement deletes, apart from `name` and `again`.

        Only here does the claim's key directly follow the job's, so the history tells an
        acknowledgement from anything else (see `ack_outcome.py`).
        """
        keys = (self.job, self.claim, self.attempts if has_attempts else None, self.reason)
        return [key for key in keys if key]

    def in_order_of_removal(self, *, leaves_queue: bool = True) -> list[bytes]:
        """Return the keys that anything but an acknowledgement deletes.

        A job that only moves within its queue keeps the keys that go by its id or its name.
        """
        of_position = [self.claim, self.job, self.attempts]
        others = (self.name, self.reason, self.again) if leaves_queue else ()
        return of_position + [key for key in others if key]

    def revived(self, queue: QueueKeys) -> JobKeys:
        """Return a dead letter's keys as a job without failures, for `build_append`."""
        return self._moved(queue, queue.queued if self.name else queue.jobs, b"0.0")

    def at_back(self, revision: int, failures: int, *, is_doomed: bool = False) -> JobKeys:
        """Return the same job's keys behind all jobs that were added up to `revision`."""
        start = b"%016x.%b" % (revision, _encode_count(failures, is_doomed))
        return self._moved(self.queue, self.queue.queued, start)

    def delayed_until(self, due_ms: int, failures: int, *, is_doomed: bool = False) -> JobKeys:
        """Return the same job's keys among the delayed jobs."""
        start = b"%b.%b" % (encode_due(due_ms), _encode_count(failures, is_doomed))
        return self._moved(self.queue, self.queue.delayed, start)

    def as_dead_letter(self, queue: QueueKeys, revision: int, attempts: int) -> JobKeys:
        """Return the same job's keys at the back of a dead-letter queue."""
        is_default = queue.name == self.queue.default_dead_letter_name
        origin = b"" if is_default else self.queue.origin
        start = b"%016x.%dx%b" % (revision, min(attempts, _MAX_SHOWN_ATTEMPTS), origin)
        return self._moved(queue, queue.jobs, start)

    def _moved(self, queue: QueueKeys, lane: bytes, start: bytes) -> JobKeys:
        return JobKeys(queue, lane, start + _RETRY_SEPARATOR + self.id)

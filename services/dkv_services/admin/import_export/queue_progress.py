"""The progress keys of a queue, which tell whether a job has been imported before.

    NAME/.imports/SOURCE    a `Tally` for each lane, as JSON
    NAME/.refused/ID        empty; the job was left out, because its unique name was taken

A *source* is the list of jobs that one input has for the queue, and SOURCE is the hash of their
ids. So it does not matter whether they come from a file or a pipe, or from which export. Each lane
has a tally of its own, because a cluster below feature level 7 can receive only the first.

A finished job leaves no trace, and a key cannot list any number of ids. A tally therefore describes
the jobs that an import has *passed*, whether or not it added them, in three ways. Its digest
recognises a source that starts with the same jobs. Its fingerprints recognise the first few in any
source. Its range contains the ids of the others, so a job outside it is certainly new.

A refusal overrides all tallies: the job is new to every source that has it, until one adds it.
Refusals have their own prefix, because a condition on the progress keys can cover only 4,096 keys.
That is also how many sources one queue can have, until its progress keys are deleted.
"""

from collections.abc import Iterable, Iterator, Set
from enum import Enum
from hashlib import blake2b
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from dkv._stored_json import decode_or_none
from dkv._text.escaping import quote_key
from dkv.client import Code, Invalid, Item
from dkv.recipes._work_queue import JobKeys, QueueKeys, hash_name
from dkv_services.admin.import_export.queue_source import strip_due

MAX_FINGERPRINTS = 256
_HASH_BYTES = 8


class Tally(Struct, omit_defaults=True):
    """The jobs of one lane that an import has passed.

    Attributes:
        count: Their number.
        digest: The hash of their ids, in order.
        fingerprints: The hashes of the first ids, joined.
        lowest: The lowest of the other ids, without its due time. Empty if there are none.
        highest: The highest one.
    """

    count: Annotated[int, Meta(ge=0)] = 0
    digest: bytes = b""
    fingerprints: bytes = b""
    lowest: str = ""
    highest: str = ""

    def add(self, job_id: bytes) -> None:
        """Record the next job."""
        self.count += 1
        self.digest = _hash(self.digest + job_id)
        if self.count <= MAX_FINGERPRINTS:
            self.fingerprints += _hash(job_id)
        else:
            order = strip_due(job_id).decode()
            self.lowest = min(self.lowest or order, order)
            self.highest = max(self.highest, order)


class QueueProgress(Struct):
    """The value of a progress key."""

    jobs: Tally = msgspec.field(default_factory=Tally)
    queued: Tally = msgspec.field(default_factory=Tally)
    delayed: Tally = msgspec.field(default_factory=Tally)

    @property
    def tallies(self) -> tuple[Tally, Tally, Tally]:
        """The tallies in the order of `QueueKeys.lanes`."""
        return self.jobs, self.queued, self.delayed

    def add(self, job: JobKeys) -> None:
        """Record the next job of its lane."""
        self.tallies[_find_lane(job)].add(job.id)


class Verdict(Enum):
    """Whether an earlier import has passed a job."""

    NEW = "new"
    IMPORTED = "imported"
    DOUBTFUL = "doubtful"


def progress_prefix(queue: QueueKeys) -> bytes:
    """Return the prefix of a queue's progress keys."""
    return queue.all + b"imports/"


class ImportHistory:
    """What a queue's progress keys say about the jobs of one source.

    Args:
        queue: The queue.
        jobs: The source's jobs, in order. They are iterated several times.
        items: All progress keys of the queue.
        refused_ids: The jobs that were refused, and are to be tried again.

    Attributes:
        key: The source's own progress key.
        progress: Its value. See `advance`.
        settled_count: How many jobs it had at first, without those that are to be tried again.

    Raises:
        Invalid: A progress key is damaged.
    """

    def __init__(
        self, queue: QueueKeys, jobs: Iterable[JobKeys], items: list[Item], refused_ids: Set[bytes]
    ) -> None:
        self._jobs = jobs
        self._refused_ids = refused_ids
        records = {item.key: _parse_progress(item) for item in items}
        tallies = [pair for record in records.values() for pair in enumerate(record.tallies)]
        unmatched = {(lane, tally.count, tally.digest) for lane, tally in tallies}
        # For each lane, how many of the first jobs some import has passed in just this order.
        self._matched_counts = [0] * len(queue.lanes)
        digests = [b""] * len(queue.lanes)
        for lane, number, job in self._number_jobs():
            digests[lane] = _hash(digests[lane] + job.id)
            if (lane, number, digests[lane]) in unmatched:
                unmatched.remove((lane, number, digests[lane]))
                self._matched_counts[lane] = number
        others = [each for lane, each in tallies if (lane, each.count, each.digest) in unmatched]
        self._ranges = {(tally.lowest, tally.highest) for tally in others if tally.lowest}
        self._fingerprints = {
            tally.fingerprints[start : start + _HASH_BYTES]
            for tally in others
            for start in range(0, len(tally.fingerprints), _HASH_BYTES)
        }
        self.key = progress_prefix(queue) + hash_name(b"/".join(digests))
        self.progress = records.get(self.key, QueueProgress())
        self._reopened_ids = {
            job.id
            for lane, number, job in (self._number_jobs() if refused_ids else ())
            if job.id in refused_ids and number <= self.progress.tallies[lane].count
        }
        passed_count = sum(tally.count for tally in self.progress.tallies)
        self.settled_count = passed_count - len(self._reopened_ids)

    @property
    def has_doubt(self) -> bool:
        """Whether any job can be `Verdict.DOUBTFUL`."""
        return bool(self._ranges)

    def judge_remaining(self) -> Iterator[tuple[JobKeys, Verdict]]:
        """Yield the jobs that `progress` does not include yet, or that are to be tried again."""
        for lane, number, job in self._number_jobs():
            if job.id in self._refused_ids:
                yield job, Verdict.NEW
            elif number <= self.progress.tallies[lane].count:
                continue
            elif number <= self._matched_counts[lane] or _hash(job.id) in self._fingerprints:
                yield job, Verdict.IMPORTED
            else:
                order = strip_due(job.id).decode()
                is_in_range = any(low <= order <= high for low, high in self._ranges)
                yield job, Verdict.DOUBTFUL if is_in_range else Verdict.NEW

    def advance(self, job: JobKeys) -> None:
        """Let `progress` include the job that `judge_remaining` has last yielded."""
        if job.id not in self._reopened_ids:
            self.progress.add(job)

    def _number_jobs(self) -> Iterator[tuple[int, int, JobKeys]]:
        """Yield each job with its lane, and its number there, from 1."""
        counts = [0] * len(self._matched_counts)
        for job in self._jobs:
            lane = _find_lane(job)
            counts[lane] += 1
            yield lane, counts[lane], job


def _parse_progress(item: Item) -> QueueProgress:
    if (progress := decode_or_none(item.value, QueueProgress)) is None:
        raise Invalid(
            Code.BAD_REQUEST,
            f"the progress key {quote_key(item.key)} is damaged, so an earlier import's jobs could "
            "be added again; revert it, or delete it to accept that",
        )
    return progress


def _find_lane(job: JobKeys) -> int:
    return job.queue.lanes.index(job.lane)


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=_HASH_BYTES).digest()

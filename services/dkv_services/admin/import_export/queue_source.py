"""Set aside the keys of work queues, which an import must not write as they are.

A queue's order, and what belongs to each job, are known only when all its keys have been read.
Until then the keys stay in memory, at about 400 bytes per job, and the values in a temporary file.
So no job is written until a pipe has ended, and none at all if it turns out to be invalid.

A key whose name no queue would give it, such as `ci/.jobs/build.yml`, is imported like any key.
The progress keys of earlier imports are never imported.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from tempfile import SpooledTemporaryFile, gettempdir
from typing import NamedTuple

from dkv._host.files import FileError
from dkv._limits import MIB
from dkv.client import Invalid
from dkv.recipes._work_queue import JobKeys, QueueKeys, hash_name, parse_crashes, parse_due
from dkv_services.admin.import_export.source_items import KeyMapping, KeyValue

_MAX_BUFFERED_BYTES = 4 * MIB
_LENGTH_BYTES = 4
_PAUSE = re.compile(rb'\{"since_ms":\d+(?:,"until_ms":\d+)?\}')
_ID = rb"(?:[0-9a-f]{11}-)?[0-9a-f]{16}-[0-9a-f]{3}-(?:[0-9a-f]{12}|u[a-z2-7]{16})"
_POSITION = rb"(?:[0-9a-f]{11,16}(?:-[0-9a-f]{3})?\.\d{1,9}(?:x[a-z2-7]{0,6})?-retry-)?" + _ID
# What follows "NAME/." in the keys that dkv has written. All others are imported like any key.
_KEPT_KEY = re.compile(rb"(?:jobs|queued|delayed|attempts)/%b|reasons/%b" % (_POSITION, _ID))
# Claims and locks belong to the source's workers, and a job reserves its name anew. A lease's id
# is a random number of 63 bits, so a short one is some other program's key. Exports from before
# dkv 2.0 have the idle lock in `workers/`.
_DROPPED_KEY = re.compile(
    rb"claims/%b|names/[a-z2-7]{16}/[0-9a-f-]{20,32}|(?:idle|workers)/[0-9a-f]{12,16}" % _POSITION
)
# A running job arrives as waiting, which is the further run that a flag asks for. A result is meant
# to expire, even if the source does not show its lease.
_TRANSIENT_KEY = re.compile(rb"again/[a-z2-7]{16}|results/%b" % _ID)
_PROGRESS_KEY = re.compile(rb"imports/[a-z2-7]{16}")
_REFUSAL_KEY = re.compile(rb"refused/%b" % _ID)


class SourceJob(NamedTuple):
    """A job of the source.

    Attributes:
        keys: Its keys, at its old position in the new queue.
        value: Its value.
        crashes: How many failures its attempts key adds to those in its position.
        reason: Why it has last failed, or has become a dead letter, if that is recorded.
    """

    keys: JobKeys
    value: bytes
    crashes: int
    reason: bytes | None


def strip_due(job_id: bytes) -> bytes:
    """Return the part of an id by which the jobs of one cluster sort in the order of their puts."""
    return job_id if parse_due(job_id) is None else job_id.partition(b"-")[2]


class _ValueSpool:
    """Stores values by their offsets. Its methods raise `FileError`."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(_MAX_BUFFERED_BYTES)  # noqa: SIM115
        self._size = 0

    def write(self, value: bytes) -> int:
        """Add a value, and return its offset. All writes must precede the first read."""
        offset = self._size
        with self._explain_errors():
            self._size += self._file.write(len(value).to_bytes(_LENGTH_BYTES) + value)
        return offset

    def read(self, offset: int) -> bytes:
        """Return the value at an offset."""
        with self._explain_errors():
            self._file.seek(offset)
            return self._file.read(int.from_bytes(self._file.read(_LENGTH_BYTES)))

    def close(self) -> None:
        """Delete the file."""
        with suppress(OSError):  # A full disk rejects what is still buffered.
            self._file.close()

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise FileError(
                f"cannot keep the queues' jobs in a temporary file in {gettempdir()}: "
                f"{error.strerror}; free some space, or set TMPDIR"
            ) from None


class SourceQueue:
    """What a source has of one queue.

    Attributes:
        keys: The queue that is to receive it.
    """

    def __init__(self, keys: QueueKeys, offsets: dict[bytes, int], spool: _ValueSpool) -> None:
        self.keys = keys
        self._offsets = offsets
        self._spool = spool
        # Several exports in one file may have a job at different positions. The last one wins.
        tails = sorted(offsets, key=offsets.__getitem__)
        latest = {job.id: tail for tail in tails if (job := keys.find_job(keys.all + tail))}
        self._job_tails = sorted(latest.values(), key=self._rank)

    def __len__(self) -> int:
        return len(self._job_tails)

    def __iter__(self) -> Iterator[JobKeys]:
        """Yield the waiting jobs in the order in which they would run, and then the delayed."""
        return map(self._find_job, self._job_tails)

    def load(self, job: JobKeys) -> SourceJob:
        """Read a job's values."""
        value = self._read(job.job)
        assert value is not None
        reason = self._read(job.reason) if job.reason else None
        return SourceJob(job, value, parse_crashes(self._read(job.attempts)), reason)

    def read_pause(self) -> bytes | None:
        """Return the value of its latest pause, which may have ended."""
        return self._read(self.keys.pause)

    def read_dead_letter_names(self) -> list[bytes]:
        """Return the names that the source's workers have given to its dead-letter queues."""
        start = self.keys.dead_letter_names.removeprefix(self.keys.all)
        offsets = (offset for tail, offset in self._offsets.items() if tail.startswith(start))
        return [self._spool.read(offset) for offset in offsets]

    def _read(self, key: bytes) -> bytes | None:
        offset = self._offsets.get(key.removeprefix(self.keys.all))
        return None if offset is None else self._spool.read(offset)

    def _find_job(self, tail: bytes) -> JobKeys:
        job = self.keys.find_job(self.keys.all + tail)
        assert job
        return job

    def _rank(self, tail: bytes) -> bytes:
        job = self._find_job(tail)
        # In the order of their puts, the jobs of a later export extend those of an earlier one.
        return job.position if job.due_ms is None else b"~" + strip_due(job.id)


class SourceQueues(NamedTuple):
    """The queues of a source, and the links between them under their new names.

    Attributes:
        queues: The queues that have jobs or a pause.
        dead_letter_names: The keys that name a queue's dead-letter queues.
        origins: Each queue that has such keys, by the `QueueKeys.origin` of its old name.
    """

    queues: list[SourceQueue]
    dead_letter_names: list[KeyValue]
    origins: dict[bytes, QueueKeys]


class QueueCollector:
    """Collects the keys of all queues in a source."""

    def __init__(self) -> None:
        self._spool = _ValueSpool()
        # For each queue's prefix, the offsets of the values by what follows "NAME/.".
        self._offsets: defaultdict[bytes, dict[bytes, int]] = defaultdict(dict)

    def close(self) -> None:
        """Discard the values."""
        self._spool.close()

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def take(self, item: KeyValue) -> bool:
        """Keep or drop a key and return True, or return False if it is to be imported as it is."""
        name, separator, tail = item.key.partition(b"/.")
        if not separator or not name:
            return False
        if _is_kept(tail, item.value):
            self._offsets[name + b"/"][tail] = self._spool.write(item.value)
            return True
        return _is_dropped(tail, item.value)

    def finish(self, mapping: KeyMapping) -> SourceQueues:
        """Return the queues, once the whole source has been read through `mapping`."""
        result = SourceQueues([], [], {})
        for prefix, offsets in self._offsets.items():
            keys = QueueKeys(prefix)
            queue = SourceQueue(keys, offsets, self._spool)
            if queue or queue.read_pause():
                result.queues.append(queue)
            for name in queue.read_dead_letter_names():
                # A dead-letter queue that is not part of the import stays where it is.
                new_prefix = mapping.apply(name + b"/")
                new_name = new_prefix[:-1] if new_prefix and new_prefix in self._offsets else name
                key = keys.dead_letter_names + hash_name(new_name)
                result.dead_letter_names.append(KeyValue(key, new_name))
                with suppress(Invalid):  # The old name need not have been that of a queue.
                    result.origins[QueueKeys(mapping.undo(prefix)).origin] = keys
        return result


def _is_kept(tail: bytes, value: bytes) -> bool:
    if tail == b"pause":
        return bool(_PAUSE.fullmatch(value))
    if tail.startswith(b"dead-letters/"):
        return tail == b"dead-letters/" + hash_name(value)
    return bool(_KEPT_KEY.fullmatch(tail))


def _is_dropped(tail: bytes, value: bytes) -> bool:
    if _PROGRESS_KEY.fullmatch(tail):
        # The source's progress would make its own waiting jobs count as imported.
        return value.startswith(b'{"jobs":{')
    if tail == b"stuck":
        return bool(re.fullmatch(_POSITION, value))
    return any(each.fullmatch(tail) for each in (_DROPPED_KEY, _TRANSIENT_KEY, _REFUSAL_KEY))

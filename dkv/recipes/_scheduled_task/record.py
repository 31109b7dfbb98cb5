"""The JSON record that a task's replicas share. Every write is a compare-and-swap."""

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from dkv._errors import before_write
from dkv.client import AsyncClient, Code, Compare, Do, If, Invalid
from dkv.recipes._base import to_text

# The names of a task's locks, below `NAME/`.
RUN_LOCK = b".running"
START_LOCK = b".starting"

# A test may replace `datetime` with a subclass, even before this module is imported. msgspec
# decodes only to the original class, and encodes a subclass only through a hook.
if TYPE_CHECKING:
    _Datetime = datetime
else:
    _Datetime = next(base for base in datetime.__mro__ if base.__module__ == "datetime")
_ENCODER = msgspec.json.Encoder(enc_hook=_Datetime.isoformat)
_Time = Annotated[_Datetime, Meta(tz=True)]
# An attempt is "released" if its replica has given the claim back without calling the function.
RunOutcome = Literal["running", "succeeded", "failed", "interrupted", "released"]


class Attempt(Struct, frozen=True, omit_defaults=True):
    """One claim of a run.

    Attributes:
        due: When the run was due.
        attempt: The number of the attempt, from 1.
        host: The host name and process id of its replica.
        token: The fencing token of that replica's lock.
        outcome: How the attempt has ended, or "running".
        started_at: When it was claimed.
        finished_at: When it ended, or when another replica noticed its death.
        error: The type of the function's exception, whose message may contain secrets.
    """

    due: _Time
    attempt: int
    host: str
    token: int
    outcome: RunOutcome
    started_at: _Time
    finished_at: _Time | None = None
    error: str | None = None

    def __str__(self) -> str:
        return f"attempt {self.attempt} of the run due at {self.due.isoformat()}"

    def has_same_claim(self, other: "Attempt") -> bool:
        """Return whether the two differ at most in how they have ended."""
        # A cluster that was rolled back issues its tokens again.
        return (self.token, self.started_at) == (other.token, other.started_at)


class SkippedRuns(Struct, frozen=True):
    """The due times of the first and last of consecutive runs that were never started."""

    first: _Time
    last: _Time


class Record(Struct, frozen=True, omit_defaults=True):
    """The value of a task's key.

    Attributes:
        schedule: The schedule of the replica that has last started, or claimed a run.
        since: Runs of that schedule up to this time are not made up.
        next_due: The next run of that schedule. Only monitoring reads it.
        last_run: The latest attempt. Its due time never decreases.
        skipped: The latest span of skipped runs.
        previous_failure: The latest attempt before `last_run` that has failed or was interrupted,
            unless one has succeeded since. A replica before 1.2.1 drops it.
    """

    schedule: str
    since: _Time
    next_due: _Time
    last_run: Attempt | None = None
    skipped: SkippedRuns | None = None
    previous_failure: Attempt | None = None

    @property
    def handled_until(self) -> datetime:
        """The time up to which all runs have been claimed or skipped."""
        return max(
            self.since,
            self.last_run.due if self.last_run else self.since,
            self.skipped.last if self.skipped else self.since,
        )

    @property
    def latest_failure(self) -> Attempt | None:
        """The latest attempt that has failed or was interrupted, unless one has succeeded since."""
        last = self.last_run
        return last if last and last.outcome in ("failed", "interrupted") else self.previous_failure

    def with_claim(self, claim: Attempt) -> "Record":
        """Return the record with a new attempt, which must not hide that the last one failed."""
        return replace(self, last_run=claim, previous_failure=self.latest_failure)

    def with_outcome(self, attempt: Attempt) -> "Record":
        """Return the record with the outcome of its last attempt."""
        if attempt.outcome == "succeeded":
            return replace(self, last_run=attempt, previous_failure=None)
        return replace(self, last_run=attempt)


def parse_record(value: bytes) -> Record | None:
    """Decode a key's value, or return None if it is not a record."""
    try:
        return msgspec.json.decode(value, type=Record)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None  # The message may quote the value, which may be another program's secret.


class StoredRecord(NamedTuple):
    """The result of a read. If the key does not exist, it has no record and `mod_revision` 0."""

    record: Record | None
    mod_revision: int
    store_revision: int


class RecordStore:
    """Reads and writes the record at `key` through the client `kv`."""

    def __init__(self, kv: AsyncClient, key: bytes) -> None:
        self._kv = kv
        self._key = key

    async def read(self) -> StoredRecord:
        """Read the record. Raise `Invalid` if the key holds anything else."""
        with before_write():
            outcome = await self._kv.txn(then=[Do.get(self._key)], consistency="linearizable")
        (item,) = outcome.results
        if item is None:
            return StoredRecord(None, 0, outcome.store_revision)
        if (record := parse_record(item.value)) is None:
            raise Invalid(
                Code.BAD_REQUEST,
                f"key {to_text(self._key)!r} is damaged, or is not the record of a scheduled task; "
                "put back a value from `dkvctl history`, delete the key, or choose another name",
            )
        return StoredRecord(record, item.mod_revision, outcome.store_revision)

    async def write(self, record: Record, stored: StoredRecord, *conditions: Compare) -> bool:
        """Replace what was read, and return False if it has changed or a condition is false."""
        is_unchanged = If.mod_revision(self._key) == stored.mod_revision
        put = Do.put(self._key, _ENCODER.encode(record))
        return bool(await self._kv.txn([is_unchanged, *conditions], [put]))

    async def finish(self, attempt: Attempt, before_claim: StoredRecord) -> None:
        """Store an attempt's outcome, if the record names that attempt. This needs no lock."""
        while (record := (stored := await self.read()).record) is not None:
            if record.last_run == attempt:
                return
            if record.last_run and record.last_run.has_same_claim(attempt):
                record = record.with_outcome(attempt)
            elif stored.mod_revision != before_claim.mod_revision:
                return
            # If the claim is still on its way, writing the same record again makes it fail.
            if await self.write(record, stored):
                return

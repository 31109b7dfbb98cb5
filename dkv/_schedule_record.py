"""The stored record of a scheduled task, which the recipe writes and deployments leave alone."""

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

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


def encode_record(record: Record) -> bytes:
    """Return the value of a task's key."""
    return _ENCODER.encode(record)

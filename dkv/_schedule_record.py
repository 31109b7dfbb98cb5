"""The stored record of a scheduled task, which the recipe writes and deployments leave alone."""

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from dkv._stored_json import decode_or_none

# A test may replace `datetime` with a subclass, even before this module is imported. msgspec
# decodes only to the original class, and encodes a subclass only through a hook.
if TYPE_CHECKING:
    _Datetime = datetime
else:
    _Datetime = next(base for base in datetime.__mro__ if base.__module__ == "datetime")
_ENCODER = msgspec.json.Encoder(enc_hook=_Datetime.isoformat)
_Time = Annotated[_Datetime, Meta(tz=True)]
RunOutcome = Literal["running", "succeeded", "failed", "interrupted", "released"]


class RunAttempt(Struct, frozen=True, omit_defaults=True):
    """One attempt of a schedule's run.

    Attributes:
        due: When the run was due, or was requested.
        attempt: The number of the attempt, from 1.
        host: The host name and process id of its replica.
        token: The fencing token of that replica's lock.
        outcome: "running", "succeeded", "failed", "interrupted", or "released" if its replica has
            given it back without calling the function.
        started_at: When it was claimed.
        finished_at: When it ended, or when another replica noticed its death.
        error: The type of the function's exception, whose message may contain secrets.
        requested_by: The user that has triggered the run, or None if it is a scheduled one.
    """

    due: _Time
    attempt: int
    host: str
    token: int
    outcome: RunOutcome
    started_at: _Time
    finished_at: _Time | None = None
    error: str | None = None
    requested_by: str | None = None

    def __str__(self) -> str:
        if self.requested_by is not None:
            return f"the run that {self.requested_by!r} triggered at {self.due.isoformat()}"
        return f"attempt {self.attempt} of the run due at {self.due.isoformat()}"

    def has_same_claim(self, other: RunAttempt) -> bool:
        """Check whether two records describe one attempt.

        Args:
            other: The other record.

        Returns:
            Whether the two differ at most in how they have ended.
        """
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
        last_run: The latest attempt of a scheduled run. Its due time never decreases.
        skipped: The latest span of skipped runs.
        previous_failure: The latest attempt before `latest_attempt` that has failed or was
            interrupted, unless one has succeeded since.
        triggered_run: The latest attempt of a triggered run. In `last_run`, it would move the due
            times.
        triggered_last: Whether `triggered_run` was claimed after `last_run`.
    """

    schedule: str
    since: _Time
    next_due: _Time
    last_run: RunAttempt | None = None
    skipped: SkippedRuns | None = None
    previous_failure: RunAttempt | None = None
    triggered_run: RunAttempt | None = None
    triggered_last: bool = False

    @property
    def handled_until(self) -> datetime:
        """The time up to which all runs have been claimed or skipped."""
        return max(
            self.since,
            self.last_run.due if self.last_run else self.since,
            self.skipped.last if self.skipped else self.since,
        )

    @property
    def latest_attempt(self) -> RunAttempt | None:
        """The attempt that was claimed last, of a scheduled or a triggered run."""
        return self.triggered_run if self.triggered_last else self.last_run

    @property
    def running_attempt(self) -> RunAttempt | None:
        """The attempt that has no outcome yet, although its replica may have died."""
        last = self.latest_attempt
        return last if last and last.outcome == "running" else None

    @property
    def latest_failure(self) -> RunAttempt | None:
        """The latest attempt that has failed or was interrupted, unless one has succeeded since."""
        last = self.latest_attempt
        return last if last and last.outcome in ("failed", "interrupted") else self.previous_failure

    def counterpart_of(self, attempt: RunAttempt) -> RunAttempt | None:
        """Return the latest attempt of the same kind: scheduled or triggered."""
        return self.last_run if attempt.requested_by is None else self.triggered_run

    def with_claim(self, claim: RunAttempt) -> Record:
        """Return the record with a new attempt, which must not hide that the last one failed."""
        record = replace(self._with_attempt(claim), previous_failure=self.latest_failure)
        return replace(record, triggered_last=claim.requested_by is not None)

    def with_outcome(self, attempt: RunAttempt) -> Record:
        """Return the record with the outcome of the attempt's counterpart."""
        record = self._with_attempt(attempt)
        if attempt.outcome == "succeeded":
            return replace(record, previous_failure=None)
        return record

    def _with_attempt(self, attempt: RunAttempt) -> Record:
        if attempt.requested_by is None:
            return replace(self, last_run=attempt)
        return replace(self, triggered_run=attempt)


# Each record that a task has written sorts between these values. A node can thus compare a key's
# value with them, and a client need read only the few that may be records.
RECORD_BOUNDS = (b'{"schedule"', b'{"schedule#')


def parse_record(value: bytes) -> Record | None:
    """Decode a key's value, or return None if it is not a record."""
    return decode_or_none(value, Record)


def encode_record(record: Record) -> bytes:
    """Return the value of a task's key."""
    return _ENCODER.encode(record)


def parse_attempt(value: bytes) -> RunAttempt | None:
    """Decode the value of a request, or return None unless a replica has taken it up."""
    return decode_or_none(value, RunAttempt)


def encode_attempt(claim: RunAttempt) -> bytes:
    """Return the value with which a replica takes up a request."""
    return _ENCODER.encode(claim)

"""Follows a work queue through the committed revisions, and checks each against its guarantees.

It parses the keys itself, so that it shares no mistake with the recipe.
"""

import json
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby, islice

from dkv._errors import Uncertain
from dkv._limits import SECOND
from dkv_actors.core.kv.version import Version
from tests.support.simulator.world import EPOCH_MS, World

# An acknowledgement with operations stores its claim's token here, under the job's id.
RESULTS = "results/"
_LANES = (".jobs", ".queued", ".delayed")
# Times are stored in whole milliseconds.
_ROUNDING_MS = 2


def label_of(value: bytes) -> str:
    """Return the unique text at the start of a job's value, without the padding."""
    return value[:32].decode().rstrip()


def _id_at(position: str) -> str:
    return position.rpartition("-retry-")[2]


def _name_hash(job_id: str) -> str:
    return job_id.rpartition("-u")[2]


@dataclass
class LedgerEntry:
    """What has happened to one job.

    Attributes:
        token: The revision of its current claim, or 0.
        tokens: Those of all its claims.
        interruptions: How many of them have ended without an outcome, or left such a mark behind.
        booked_token: The claim whose acknowledgement has stored a result, or 0.
        end_revision: When it was acknowledged, cancelled or moved to the dead letters, or 0.
        run_token: The latest claim under which a handler has started, or 0.
        again_revision: When a put has last asked for another run, or 0.
        is_doomed: Whether `fail` has moved it within its queue.
    """

    label: str
    due_ms: float
    unique: str | None
    lane: str = ""
    position: str = ""
    lease: int = 0
    token: int = 0
    tokens: list[int] = field(default_factory=list)
    interruptions: int = 0
    booked_token: int = 0
    is_cancelled: bool = False
    end_revision: int = 0
    run_token: int = 0
    again_revision: int = 0
    is_doomed: bool = False


class QueueLedger:
    """The jobs of the queue `name`.

    Attributes:
        may_remove: The ids for which `cancel` has been called.
        may_stop: Those for which it has been called with `running=True`.
        finished_claims: The id and token of each claim whose handler has returned.
        failed_claims: The same of each claim that has called `fail`.
        takes: The revision and the holder of each claim.
        offers: For each revision with a claim in any queue, a job that it has left waiting here.
    """

    def __init__(self, world: World, name: str) -> None:
        self.may_remove: set[str] = set()
        self.may_stop: set[str] = set()
        self.finished_claims: set[tuple[str, int]] = set()
        self.failed_claims: set[tuple[str, int]] = set()
        self.takes: list[tuple[int, str]] = []
        self.offers: dict[int, str] = {}
        self._world = world
        self._prefix = f"{name}/"
        self._announced: dict[str, LedgerEntry] = {}  # By label.
        self._entries: dict[str, LedgerEntry] = {}  # By id.
        self._names: set[str] = set()
        self._requests: set[str] = set()  # The hashes of the names that have a key in `.again/`.
        self._reasons: set[str] = set()
        self._uncertain_cancels: set[str] = set()  # By id.
        self._pause_end_ms = 0.0
        self._seen_count = 0

    def announce(self, label: str, delay: float | None, unique: str | None) -> None:
        """Note a call of `put` that is about to be made."""
        due_ms = EPOCH_MS + (self._world.now_us / SECOND + delay) * 1_000 if delay else 0
        self._announced[label] = LedgerEntry(label, due_ms, unique)

    @contextmanager
    def cancelling(self, job_id: str, *, running: bool = False) -> Iterator[None]:
        """Note a call of `cancel` that the block makes, and whether its outcome stays unknown."""
        self.may_remove.add(job_id)
        if running:
            self.may_stop.add(job_id)
        try:
            yield
        except Uncertain:
            self._uncertain_cancels.add(job_id)
            raise

    @property
    def is_drained(self) -> bool:
        self.update()
        return not self._list_live()

    def find(self, job_id: str) -> LedgerEntry:
        self.update()
        assert job_id in self._entries, f"job {job_id} was never stored"
        return self._entries[job_id]

    def check_put(self, label: str, job_id: str, start_revision: int, again: bool = False) -> None:
        """Check the result of a `put` that was called after a revision."""
        entry, own = self.find(job_id), self._announced[label]
        assert getattr(job_id, "added", True) == (entry.label == label), f"`added` of {label}"
        if entry.label != label:
            assert not again or entry.again_revision > start_revision, f"{label} was dropped"
            assert not own.position, f"`put` has added {label}, but returned another id"
            assert own.unique, f"`put` has not added {label}"
            assert own.unique == entry.unique, f"{label} is no duplicate of {entry.label}"
            assert not 0 < entry.end_revision <= start_revision, f"the name of {label} was free"

    def check_cancel(self, job_id: str, is_cancelled: bool, start_revision: int) -> None:
        """Check the result of a `cancel` that was called after a revision."""
        entry = self.find(job_id)
        is_cancelled_since = entry.is_cancelled and entry.end_revision > start_revision
        if is_cancelled:
            assert is_cancelled_since, f"`cancel` has not removed {entry}"
        elif is_cancelled_since:
            # The write of an earlier call that raised `Uncertain` may be committed during this one.
            assert job_id in self._uncertain_cancels, f"`cancel` denies having removed {entry}"
        assert entry.end_revision or entry.tokens, f"`cancel` has missed {entry}"

    def update(self) -> None:
        """Check the revisions that have been applied since the last call."""
        versions = list(islice(self._world.all_versions.values(), self._seen_count, None))
        self._seen_count += len(versions)
        for _revision, changes in groupby(versions, lambda version: version.revision):
            self._check_revision(list(changes))

    def _check_revision(self, versions: list[Version]) -> None:
        changes: dict[str, dict[str, Version]] = {}
        for version in versions:
            if (key := version.key.decode()).startswith((self._prefix, RESULTS)):
                part, _slash, rest = key.removeprefix(self._prefix).partition("/")
                changes.setdefault(part, {})[rest] = version
        for job_id, result in changes.get(RESULTS[:-1], {}).items():
            if job_id in self._entries:
                self._book(job_id, int(result.value))
        self._follow_jobs(changes, [version.key for version in versions])
        self._follow_claims(changes.get(".claims", {}))
        if any(version.lease and b"/.claims/" in version.key for version in versions):
            self._note_offer(versions[0].revision, changes)
        for pause in changes.get(".pause", {}).values():
            until_ms = json.loads(pause.value).get("until_ms") if pause.value else 0
            self._pause_end_ms = math.inf if until_ms is None else until_ms
        self._follow_other_keys(changes)

    def _follow_jobs(self, changes: dict[str, dict[str, Version]], order: list[bytes]) -> None:
        jobs = [(lane, *item) for lane in _LANES for item in changes.get(lane, {}).items()]
        stored = {_id_at(position) for _lane, position, job in jobs if job.value is not None}
        labels = {label_of(job.value) for _lane, _position, job in jobs if job.value is not None}
        dead = {_id_at(key) for key in changes.get("dead-letters", {}) if key.startswith(".jobs/")}
        for _lane, position, job in jobs:
            if job.value is None and (job_id := _id_at(position)) not in stored:
                claim = changes.get(".claims", {}).get(position)
                # Only an acknowledgement deletes the job before its claim.
                is_acknowledged = bool(claim) and order.index(job.key) < order.index(claim.key)
                is_stopped = job_id in self.may_stop and not is_acknowledged and job_id not in dead
                self._end(job_id, job.revision, is_dead=job_id in dead, is_stopped=is_stopped)
                self._follow_rerun(job_id, is_added=self._entries[job_id].label in labels)
        for lane, position, job in jobs:
            if job.value is not None:
                self._store(lane, position, job)

    def _follow_rerun(self, job_id: str, *, is_added: bool) -> None:
        """Check whether a job that has just ended should have another one with its value."""
        entry = self._entries[job_id]
        is_due = entry.again_revision > entry.run_token and not entry.is_cancelled
        assert is_added or not is_due, f"{entry.label} has not run after the last put"
        # A claim that only makes a dead letter cannot know when the job has last run.
        may_be_due = entry.run_token != entry.token and _name_hash(job_id) in self._requests
        assert is_due or may_be_due or not is_added, f"{entry.label} runs again, unasked"
        if is_added:
            self._announced[entry.label] = LedgerEntry(entry.label, 0, entry.unique)

    def _follow_other_keys(self, changes: dict[str, dict[str, Version]]) -> None:
        """Check that no key outlives its job."""
        parts = {".names": self._names, ".again": self._requests, ".reasons": self._reasons}
        for part, keys in parts.items():
            for key, change in changes.get(part, {}).items():
                (keys.discard if change.value is None else keys.add)(key)
        live = {job_id: entry for job_id, entry in self._entries.items() if not entry.end_revision}
        names = [entry.unique for entry in live.values() if entry.unique]
        assert len(set(names)) == len(names), f"two jobs have one name: {names}"
        assert len(self._names) == len(names), "a name has not come or gone with its job"
        assert self._reasons <= live.keys(), "a reason has outlived its job"
        by_hash = {_name_hash(job_id): entry for job_id, entry in live.items() if entry.unique}
        assert self._requests <= by_hash.keys(), "a request for a run has outlived its job"
        for name_hash, request in changes.get(".again", {}).items():
            if request.value is not None:
                by_hash[name_hash].again_revision = request.revision

    def _note_offer(self, revision: int, changes: dict[str, dict[str, Version]]) -> None:
        changed = {position for part in (*_LANES, ".claims") for position in changes.get(part, {})}
        for entry in self._list_live():
            is_waiting = entry.lane != ".delayed" and not entry.token
            if is_waiting and entry.position not in changed and not self._pause_end_ms:
                self.offers[revision] = entry.label

    def _list_live(self) -> list[LedgerEntry]:
        return [entry for entry in self._entries.values() if not entry.end_revision]

    def _book(self, job_id: str, token: int) -> None:
        entry = self._entries[job_id]
        assert not entry.end_revision, f"{entry.label} was acknowledged after its end"
        assert entry.token == token, f"stale claim {token} acknowledged"
        entry.booked_token = token

    def _end(self, job_id: str, revision: int, *, is_dead: bool, is_stopped: bool) -> None:
        entry = self._entries[job_id]
        assert not entry.end_revision, f"{entry.label} has ended twice"
        entry.end_revision = revision
        if not entry.token or is_stopped:
            assert job_id in self.may_remove, f"{entry.label} is lost"
            entry.is_cancelled = True
            return
        is_done = bool(entry.booked_token) or (job_id, entry.token) in self.finished_claims
        assert is_done != is_dead, f"{entry.label} was removed while it was running"

    def _store(self, lane: str, position: str, job: Version) -> None:
        entry = self._announced[label_of(job.value)]
        job_id = _id_at(position)
        assert not entry.end_revision, f"{entry.label} has come back"
        assert not entry.booked_token, f"{entry.label} is retried after its acknowledgement"
        assert bool(entry.position) == (job_id in self._entries), f"{entry.label} was added twice"
        if entry.position:
            assert entry.token, f"{entry.label} was moved without a claim"
            entry.is_doomed |= (job_id, entry.token) in self.failed_claims
            entry.due_ms = int(position[:11], 16) if lane == ".delayed" else 0
        entry.lane, entry.position = lane, position
        self._entries[job_id] = entry

    def _follow_claims(self, claims: dict[str, Version]) -> None:
        taken = []
        for position, claim in claims.items():
            entry = self._entries[_id_at(position)]
            if claim.lease and claim.value:
                # A claim is written again before the second run of an interrupted job.
                if not entry.token:
                    taken.append((entry, claim))
                assert entry.lease in (0, claim.lease), f"{entry.label} was already claimed"
                assert entry.position == position, f"{entry.label} was claimed at an old position"
                entry.lease, entry.token = claim.lease, claim.revision
                entry.tokens.append(claim.revision)
            else:
                entry.interruptions += claim.value is not None
                entry.lease = entry.token = 0
        for entry, claim in taken:
            self.takes.append((claim.revision, claim.value.decode()))
            self._check_take(entry, claim.timestamp_ms + _ROUNDING_MS, set(claims))

    def _check_take(self, entry: LedgerEntry, time_ms: int, changed: set[str]) -> None:
        assert not entry.end_revision, f"{entry.label} was claimed after its end"
        assert time_ms >= entry.due_ms, f"{entry.label} was claimed before it was due"
        assert time_ms >= self._pause_end_ms, f"{entry.label} was claimed during a pause"
        for other in self._list_live():
            is_rival = (other.lane == ".delayed") == (entry.lane == ".delayed")
            if is_rival and not other.token and other.position not in changed:
                assert entry.position < other.position, f"{entry.label} overtook {other.label}"

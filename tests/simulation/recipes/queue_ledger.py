"""Follows a work queue through the committed revisions, and checks each against its guarantees.

It parses the keys itself, so that it shares no mistake with the recipe.
"""

import json
from dataclasses import dataclass, field
from itertools import groupby, islice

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


@dataclass
class LedgerEntry:
    """What has happened to one job.

    Attributes:
        token: The revision of its current claim, or 0.
        tokens: Those of all its claims.
        interruptions: How many of them have ended without an outcome, or left such a mark behind.
        booked_token: The claim whose acknowledgement has stored a result, or 0.
        end_revision: When it was acknowledged, cancelled or moved to the dead letters, or 0.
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


class QueueLedger:
    """The jobs of the queue `name`.

    Attributes:
        may_remove: The ids for which `cancel` has been called.
        finished_claims: The id and token of each claim whose handler has returned.
    """

    def __init__(self, world: World, name: str) -> None:
        self.may_remove: set[str] = set()
        self.finished_claims: set[tuple[str, int]] = set()
        self._world = world
        self._prefix = f"{name}/"
        self._announced: dict[str, LedgerEntry] = {}  # By label.
        self._entries: dict[str, LedgerEntry] = {}  # By id.
        self._names: set[str] = set()
        self._pause_end_ms = 0
        self._seen_count = 0

    def announce(self, label: str, delay: float | None, unique: str | None) -> None:
        """Note a call of `put` that is about to be made."""
        due_ms = EPOCH_MS + (self._world.now_us / SECOND + delay) * 1_000 if delay else 0
        self._announced[label] = LedgerEntry(label, due_ms, unique)

    def find(self, job_id: str) -> LedgerEntry:
        self.update()
        assert job_id in self._entries, f"job {job_id} was never stored"
        return self._entries[job_id]

    def check_put(self, label: str, job_id: str, start_revision: int) -> None:
        """Check the result of a `put` that was called after a revision."""
        own, entry = self._announced[label], self.find(job_id)
        if entry is not own:
            assert not own.position, f"`put` has added {label}, but returned another id"
            assert own.unique, f"`put` has not added {label}"
            assert own.unique == entry.unique, f"{label} is no duplicate of {entry.label}"
            assert not 0 < entry.end_revision <= start_revision, f"the name of {label} was free"

    def check_cancel(self, job_id: str, is_cancelled: bool, start_revision: int) -> None:
        """Check the result of a `cancel` that was called after a revision."""
        entry = self.find(job_id)
        has_ended_since = entry.end_revision > start_revision
        assert is_cancelled == (entry.is_cancelled and has_ended_since), (
            f"`cancel` is wrong: {entry}"
        )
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
            part, _slash, rest = version.key.decode().removeprefix(self._prefix).partition("/")
            changes.setdefault(part, {})[rest] = version
        jobs = [(lane, *item) for lane in _LANES for item in changes.get(lane, {}).items()]
        stored = {_id_at(position) for _lane, position, job in jobs if job.value is not None}
        dead = {_id_at(key) for key in changes.get("dead-letters", {}) if key.startswith(".jobs/")}
        for job_id, result in changes.get(RESULTS[:-1], {}).items():
            self._book(job_id, int(result.value))
        for _lane, position, job in jobs:
            if job.value is None and (job_id := _id_at(position)) not in stored:
                self._end(job_id, job.revision, is_dead=job_id in dead)
        for lane, position, job in jobs:
            if job.value is not None:
                self._store(lane, position, job)
        self._follow_claims(changes.get(".claims", {}))
        for pause in changes.get(".pause", {}).values():
            self._pause_end_ms = json.loads(pause.value)["until_ms"]
        for key, name in changes.get(".names", {}).items():
            (self._names.discard if name.value is None else self._names.add)(key)
        names = [entry.unique for entry in self._list_live() if entry.unique]
        assert len(set(names)) == len(names), f"two jobs have one name: {names}"
        assert len(self._names) == len(names), "a name has not come or gone with its job"

    def _list_live(self) -> list[LedgerEntry]:
        return [entry for entry in self._entries.values() if not entry.end_revision]

    def _book(self, job_id: str, token: int) -> None:
        entry = self._entries[job_id]
        assert not entry.end_revision, f"{entry.label} was acknowledged after its end"
        assert entry.token == token, f"stale claim {token} acknowledged"
        entry.booked_token = token

    def _end(self, job_id: str, revision: int, *, is_dead: bool) -> None:
        entry = self._entries[job_id]
        assert not entry.end_revision, f"{entry.label} has ended twice"
        entry.end_revision = revision
        if not entry.token:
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
            self._check_take(entry, claim.timestamp_ms + _ROUNDING_MS, set(claims))

    def _check_take(self, entry: LedgerEntry, time_ms: int, changed: set[str]) -> None:
        assert not entry.end_revision, f"{entry.label} was claimed after its end"
        assert time_ms >= entry.due_ms, f"{entry.label} was claimed before it was due"
        assert time_ms >= self._pause_end_ms, f"{entry.label} was claimed during a pause"
        for other in self._list_live():
            is_rival = (other.lane == ".delayed") == (entry.lane == ".delayed")
            if is_rival and not other.token and other.position not in changed:
                assert entry.position < other.position, f"{entry.label} overtook {other.label}"

"""state.db in memory."""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from zlib import crc32

from msgspec.structs import astuple
from sortedcontainers import SortedList

from dkv.errors import ExitCode, FatalError
from dkv.kv.store import Meta
from dkv.kv.version import Version
from dkv.limits import INT_MAX
from dkv.packing import new_packer
from tests.support.stores.base import MemoryStoreBase
from tests.support.stores.corruption import CorruptItem
from tests.support.stores.disk import STATE, SimDisk, StateFile, UndoRecord
from tests.support.stores.fault_injector import DiskError

_META = CorruptItem(STATE, "meta")
_SLICE = 500  # versions per scan

# Called with what ends a commit, which it calls later. It may have ended by then.
CommitScheduler = Callable[[Callable[[], None]], None]


def run_immediately(end: Callable[[], None]) -> None:
    end()


_pack = new_packer()


def _check(version: Version) -> int:
    return crc32(_pack(astuple(version)))


class MemoryStateStore(MemoryStoreBase):
    part = STATE
    needs_merge = False

    def __init__(
        self,
        disk: SimDisk,
        number: int,
        shelf: StateFile | None = None,
        later: CommitScheduler = run_immediately,
    ) -> None:
        super().__init__(disk)
        self.file = shelf or disk.state
        self._later = later
        self._commits = 0  # how many have begun
        self._ended = 0  # the last one that has ended
        self._error: DiskError | None = None  # of a commit
        self._held: SortedList[int] = SortedList()  # the ids that must exist
        self.read_pages()
        if self.file.meta is None:
            self.file.meta = Meta(number)
        if _META in disk.corrupt_items:
            raise self._damaged("its meta row")

    # -- meta and sessions -----------------------------------------------------------------------
    def meta(self) -> Meta:
        assert self.file.meta is not None
        return self.file.meta

    def records(self) -> Iterable[tuple[int, bytes]]:
        self.poll_commit(wait=True)
        self.read_pages()
        for number in self.file.sessions:
            if CorruptItem(STATE, "session", number) in self.disk.corrupt_items:
                raise self._damaged(f"session {number}")
        return sorted(self.file.sessions.items())

    # -- versions --------------------------------------------------------------------------------
    def add(self, version: Version) -> None:
        self.disk.step("state.add", lambda: self._add(version))

    def _add(self, version: Version) -> None:
        version_id = version.id
        assert version_id not in self.file.versions, version_id
        self.disk.all_versions[version_id] = version
        self.file.versions[version_id] = (self.disk.all_versions[version_id], _check(version))
        self._held.add(version_id)
        self._changed("version", version_id, None)

    def version(self, version_id: int) -> Version:
        self.read_pages()
        version, check = self.file.versions.get(version_id, (None, 0))
        if not version or _check(version) != check:
            raise self._damaged(f"version {version_id}")
        return version

    # -- commits ---------------------------------------------------------------------------------
    def commit(
        self, meta: Meta, changed: Iterable[tuple[int, bytes]], ended: Iterable[int]
    ) -> None:
        self.poll_commit(wait=True)
        for number, packed in changed:
            self._session(number, packed)
        for number in ended:
            self._session(number, None)
        self._changed("meta", 0, self.file.meta)
        self.file.meta = meta
        self.disk.corrupt_items.discard(_META)
        self.file.begin_commit()
        self._commits += 1
        self._later(partial(self._end, self._commits))

    def _end(self, number: int) -> None:
        """End this commit, unless it has ended already."""
        if number <= self._ended:
            return
        self._ended = number
        try:
            self.disk.step("state.commit", self.file.end_commit)
        except DiskError as error:
            self._error = error
            self.file.lose_unsynced(None)

    def poll_commit(self, *, wait: bool = False) -> bool:
        if wait:
            self._end(self._commits)
        if self._error is not None:
            raise self._error
        return self._ended == self._commits

    def _changed(self, what: str, number: int, before: object) -> None:
        self.file.undo.append(UndoRecord(what, number, before))

    def _session(self, number: int, packed: bytes | None) -> None:
        sessions = self.file.sessions
        self._changed("session", number, sessions.get(number))
        self.disk.corrupt_items.discard(CorruptItem(STATE, "session", number))
        if packed is None:
            sessions.pop(number, None)
        else:
            sessions[number] = packed

    def mark_diverged(self, meta: Meta) -> None:
        self.poll_commit(wait=True)
        self.file.forget()
        self.file.meta = meta

    # -- many versions ---------------------------------------------------------------------------
    def load(self, after: int) -> list[Version]:
        self.read_pages()
        ids = sorted(version_id for version_id in self.file.versions if version_id > after)[:_SLICE]
        self._held.update(ids)
        return [self.version(version_id) for version_id in ids]

    def scan(self, after: int, size: int = 0, through: int = INT_MAX) -> list[Version]:
        ids = self._held.irange(after, through, inclusive=(False, True))
        return [self.version(version_id) for version_id in islice(ids, _SLICE)]

    # -- what is deleted -------------------------------------------------------------------------
    def drop(self, ids: list[int]) -> tuple[int, int]:
        """Delete one version at a time, because this store has no chunks."""
        version_id = ids[0]
        if version_id not in self._held:
            return 1, 0
        self.version(version_id)
        self.disk.step("state.drop", lambda: self._take(version_id))
        return 1, version_id

    def merge(self) -> None:
        """Deleted versions leave no gaps here."""

    def _take(self, version_id: int) -> None:
        self._held.remove(version_id)
        self._changed("version", version_id, self.file.versions.pop(version_id))

    def sizes(self) -> dict[str, int]:
        live = sum(len(v.key) + len(v.value or b"") for v, _check in self.file.versions.values())
        return {"state_bytes": live, "live_bytes": live, "free_bytes": 0}

    def close(self) -> None:
        self._end(self._commits)
        self.file.forget()

    def _damaged(self, what: str) -> FatalError:
        words = f"{what} is damaged; this disk must not be trusted any more"
        return FatalError(ExitCode.STORAGE_FAULT, words)


class MemoryStores:
    def __init__(self, disk: SimDisk, later: CommitScheduler = run_immediately) -> None:
        self._disk = disk
        self._later = later
        self._number = 0

    def _open(self, shelf: StateFile) -> MemoryStateStore:
        return MemoryStateStore(self._disk, self._number, shelf, self._later)

    def state_store(self, disk: int) -> MemoryStateStore:
        self._number = disk
        return self._open(self._disk.state)

    def staged(self) -> MemoryStateStore | None:
        shelf = self._disk.staged
        return self._open(shelf) if shelf else None

    def stage(self, _number: int) -> MemoryStateStore:
        self._disk.staged = StateFile()
        return self._open(self._disk.staged)

    def adopt(self) -> None:
        self._disk.adopt()

    def discard(self) -> None:
        self._disk.staged = None

    def has_space_for(self, _size: int) -> bool:
        return self._disk.pressure == 0

"""A model of a cluster's history, built from the writes that its clients saw acknowledged.

Restores are compared with this model, so it must not import anything from dkv.
"""

from typing import NamedTuple

from dkv.client import Item


class Put(NamedTuple):
    key: bytes
    value: bytes
    lease: int = 0


class DeletePrefix(NamedTuple):
    prefix: bytes


class EndLease(NamedTuple):
    """The revocation or expiry of a lease."""

    lease: int


Change = Put | DeletePrefix | EndLease


class Write(NamedTuple):
    """Changes that took effect together."""

    revision: int
    timestamp_ms: int
    author: str
    changes: tuple[Change, ...]


class History:
    """All writes to a cluster. Threads may record them in any order."""

    def __init__(self) -> None:
        self._writes: list[Write] = []

    def record(self, write: Write) -> None:
        self._writes.append(write)

    @property
    def writes(self) -> list[Write]:
        return sorted(self._writes, key=lambda write: write.revision)

    @property
    def revision(self) -> int:
        """The newest revision."""
        return self.writes[-1].revision

    def revision_at(self, timestamp_ms: int) -> int:
        """Return the revision before the first write that is later than `timestamp_ms`."""
        revision = 1
        for write in self.writes:
            if write.timestamp_ms > timestamp_ms:
                break
            revision = write.revision
        return revision

    def state_at(self, revision: int) -> dict[bytes, Item]:
        """Return the result of all writes that were complete at `revision`."""
        state: dict[bytes, Item] = {}
        for write in self.writes:
            if write.revision <= revision:
                for change in write.changes:
                    _apply(state, write, change)
        return state


def _apply(state: dict[bytes, Item], write: Write, change: Change) -> None:
    match change:
        case Put(key, value, lease):
            old = state.get(key)
            create_revision = old.create_revision if old else write.revision
            version = old.version + 1 if old else 1
            state[key] = Item(
                key,
                value,
                write.revision,
                create_revision,
                version,
                write.author,
                write.timestamp_ms,
                lease,
            )
        case DeletePrefix(prefix):
            for key in [key for key in state if key.startswith(prefix)]:
                del state[key]
        case EndLease(lease):
            for key in [key for key in state if state[key].lease == lease]:
                del state[key]

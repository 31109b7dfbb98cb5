"""An in-memory index of the queues of all locks, which serves the `lock_queue` operation.

A contender for the lock NAME is a key NAME/LEASE that is attached to the lease with the hexadecimal
id LEASE. Contenders queue in the order of their create revisions, which is unrelated to the order
of their keys. Without this index, finding a contender's predecessor would mean reading all of them.

The index is derived from the keys and never stored, so it does not matter which client wrote them.
"""

from dkv.kv.key_index import unpack_latest
from dkv.kv.results import LockQueueResult
from dkv.kv.sorted_set import SortedSet
from dkv.limits import INT_MAX


class LockQueues:
    """The contenders of all locks, ordered by lock name, create revision and key."""

    def __init__(self) -> None:
        self._entries = SortedSet(b"")
        self._length_by_name: dict[bytes, int] = {}

    def add(self, key: bytes, lease: int, latest: int) -> None:
        """Index a live key if it is a contender.

        Args:
            key: The key.
            lease: The id of its lease.
            latest: Its value in the key index, which includes its create revision.
        """
        if (name := _lock_name(key, lease)) is not None:
            self._entries.add(_entry(name, lease, latest))
            self._length_by_name[name] = self._length_by_name.get(name, 0) + 1

    def remove(self, key: bytes, lease: int, latest: int) -> None:
        """Undo the call of `add` that had the same arguments."""
        if (name := _lock_name(key, lease)) is not None:
            self._entries.remove(_entry(name, lease, latest))
            self._length_by_name[name] -= 1
            if not self._length_by_name[name]:
                del self._length_by_name[name]

    def look_up(self, name: bytes, before: int) -> LockQueueResult:
        """Summarise a lock's queue, in logarithmic time.

        Args:
            name: The lock's name.
            before: The predecessor is the last contender created before this revision. With 0, it
                is the last of all.
        """
        length = self._length_by_name.get(name, 0)
        if not length:
            return LockQueueResult(length=0, first=0, predecessor=0)
        first = next(self._entries.iter_from(_entry_prefix(name, 0)))
        previous = self._entries.floor(_entry_prefix(name, before or INT_MAX))
        # The entries before `first` belong to other locks.
        predecessor = _lease_of(previous) if previous and previous >= first else 0
        return LockQueueResult(length, _lease_of(first), predecessor)


def _lock_name(key: bytes, lease: int) -> bytes | None:
    """Return the name of the lock for which a leased key contends, or None."""
    suffix = b"/%x" % lease
    return key.removesuffix(suffix) if key.endswith(suffix) else None


def _entry_prefix(name: bytes, created: int) -> bytes:
    # The length keeps a lock's entries adjacent, even if its name is a prefix of another name.
    return b"%x/%b/%016x/" % (len(name), name, created)


def _entry(name: bytes, lease: int, latest: int) -> bytes:
    _version_id, created, _version = unpack_latest(latest)
    return b"%b%x" % (_entry_prefix(name, created), lease)


def _lease_of(entry: bytes) -> int:
    _prefix, _slash, lease = entry.rpartition(b"/")
    return int(lease, 16)

"""An in-memory index of the queues of all locks, which serves the `lock_queue` operation.

A contender for the lock NAME is a key NAME/LEASE that is attached to the lease with the hexadecimal
id LEASE. Contenders queue in the order of their create revisions, which is unrelated to the order
of their keys. Without this index, finding a contender's predecessor would mean reading all of them.

The index is derived from the keys and never stored, so it does not matter which client wrote them.
It identifies a lock by a hash of its name, because copies of long names would triple the memory
that their keys need.

Sorting a range by create revision, as etcd does, would visit every contender. An index of all keys
would cost memory for each, and etcd's clients could not share a lock made of sequential keys.
"""

from hashlib import sha256

from dkv._limits import INT_MAX
from dkv._protocol.results import LockQueueResult
from dkv_actors.core.kv.key_index import unpack_latest
from dkv_actors.core.kv.sorted_set import SortedSet


class LockQueues:
    """The contenders of all locks, ordered by lock id, create revision and key."""

    def __init__(self) -> None:
        self._entries = SortedSet(b"")
        self._length_by_lock: dict[bytes, int] = {}

    def add(self, key: bytes, lease: int, latest: int) -> None:
        """Index a live key if it is a contender.

        Args:
            key: The key.
            lease: The id of its lease.
            latest: Its value in the key index, which includes its create revision.
        """
        if (lock_id := _contended_lock(key, lease)) is not None:
            self._entries.add(_entry(lock_id, lease, latest))
            self._length_by_lock[lock_id] = self._length_by_lock.get(lock_id, 0) + 1

    def remove(self, key: bytes, lease: int, latest: int) -> None:
        """Undo the call of `add` that had the same arguments."""
        if (lock_id := _contended_lock(key, lease)) is not None:
            self._entries.remove(_entry(lock_id, lease, latest))
            self._length_by_lock[lock_id] -= 1
            if not self._length_by_lock[lock_id]:
                del self._length_by_lock[lock_id]

    def look_up(self, name: bytes, before: int) -> LockQueueResult:
        """Summarise a lock's queue, in logarithmic time.

        Args:
            name: The lock's name.
            before: The predecessor is the last contender created before this revision. With 0, it
                is the last of all.
        """
        lock_id = _lock_id(name)
        length = self._length_by_lock.get(lock_id, 0)
        if not length:
            return LockQueueResult(length=0, first=0, predecessor=0)
        first = next(self._entries.iter_from(_entry_prefix(lock_id, 0)))
        previous = self._entries.floor(_entry_prefix(lock_id, before or INT_MAX))
        # The entries before `first` belong to other locks.
        predecessor = _lease_of(previous) if previous and previous >= first else 0
        return LockQueueResult(length, _lease_of(first), predecessor)


def is_contender(key: bytes, lease: int) -> bool:
    """Return whether a key with this lease is part of a lock's queue."""
    return _contended_lock(key, lease) is not None


def _lock_id(name: bytes) -> bytes:
    return sha256(name).digest()


def _contended_lock(key: bytes, lease: int) -> bytes | None:
    """Return the id of the lock for which a leased key contends, or None."""
    suffix = b"/%x" % lease
    return _lock_id(key.removesuffix(suffix)) if key.endswith(suffix) else None


def _entry_prefix(lock_id: bytes, create_revision: int) -> bytes:
    return b"%b%016x/" % (lock_id, create_revision)


def _entry(lock_id: bytes, lease: int, latest: int) -> bytes:
    _version_id, create_revision, _version = unpack_latest(latest)
    return b"%b%x" % (_entry_prefix(lock_id, create_revision), lease)


def _lease_of(entry: bytes) -> int:
    _prefix, _slash, lease = entry.rpartition(b"/")
    return int(lease, 16)

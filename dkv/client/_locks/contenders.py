"""Define which keys are in the queue of a distributed lock.

A contender is a key NAME/LEASE, where LEASE is the hexadecimal id of the lease that the key is
attached to. The oldest contender holds the lock. etcd's clients use the same layout.

Anyone with write permission can remove a contender from the queue, by deleting the key or by
overwriting it without its lease. Another client may then acquire the lock. If the overwritten key
is later attached to its lease again, it still has its original creation revision, and so looks like
the holder. A client therefore keeps its position only while its key has been a contender without
interruption.

A fenced write therefore also checks the key's version, which may be one higher than the holder last
saw. That allows for a concurrent `proclaim`, but not for the two puts that detach and attach a key.
"""

from collections.abc import Iterable

from dkv._protocol.results import Item
from dkv._protocol.txn import TxnCompare
from dkv.client._results import Event
from dkv.client._txn import Compare


def contender_key(name: bytes, lease: int) -> bytes:
    """Return the key with which the holder of a lease contends for the lock `name`."""
    return b"%b/%x" % (name, lease)


def parse_lock_name(key: bytes, lease: int) -> bytes:
    """Recognise a key that holds a lock, or waits for one.

    Args:
        key: The key.
        lease: The id of its lease, or 0.

    Returns:
        The name of the lock or election, or empty bytes for any other key.
    """
    name = key.rpartition(b"/")[0]
    return name if lease and key == contender_key(name, lease) else b""


def sort_contenders(name: bytes, items: Iterable[Item]) -> list[Item]:
    """Return the items that contend for the lock `name`, oldest first.

    Other keys under the prefix are ignored, such as the contenders of a nested lock name.
    """
    contenders = [item for item in items if parse_lock_name(item.key, item.lease) == name]
    return sorted(contenders, key=lambda item: (item.create_revision, item.key))


class QueuePosition(Compare):
    """A contender's position, and a condition that the key has never left the queue.

    Leaving the queue and returning takes two writes: one detaches the lease, and one attaches it
    again. A key that has its lease and was written at most once since `version` therefore cannot
    have left. A transaction uses the value that `version` has when the transaction is built.

    Attributes:
        key: The contender's key.
        lease: The id of its lease.
        token: The key's creation revision, which is the fencing token. It is 0 for another
            client's position, which is only watched.
        version: The key's version up to which it is confirmed to have stayed in the queue.
        revision: The store revision up to which the same is confirmed.
    """

    def __init__(self, name: bytes, lease: int, token: int, revision: int) -> None:
        self.key = contender_key(name, lease)
        self.lease = lease
        self.token = token
        self.version = 1
        self.revision = revision

    def _parts(self) -> tuple[TxnCompare, ...]:
        # The three compares that this condition expands to in a transaction.
        return (
            TxnCompare("create_revision", "=", self.token, self.key),
            TxnCompare("lease", "=", self.lease, self.key),
            TxnCompare("version", "<", self.version + 2, self.key),
        )

    def confirm(self, version: int, revision: int = 0) -> None:
        """Record that the key has stayed in the queue up to this version and revision."""
        self.version = max(self.version, version)
        self.revision = max(self.revision, revision)

    def survives(self, event: Event) -> bool:
        """Return whether the key is still a contender after this change."""
        return event.kind == "put" and bool(parse_lock_name(event.key, event.lease))

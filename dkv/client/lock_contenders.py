"""Who contends for a lock. Its queue, its fence and its watches all take that from here.

A contender is a key NAME/LEASE that has the lease after which it is named, in hex. The oldest one
holds the lock. etcd's clients use the same keys.

Whoever may write it can take it out of the queue, by a delete or by a put without that lease. A put
with the lease brings it back with its old age, although another client may hold the lock by then.
So a client has its place only while its key has been a contender **without a break**.
"""

from collections.abc import Iterable

from dkv.client.results import Event, Item
from dkv.client.txn import Compare
from dkv.protocol.schema import RawOp


def contender_key(name: bytes, lease: int) -> bytes:
    return b"%b/%x" % (name, lease)


def parse_lock_name(key: bytes, lease: int) -> bytes:
    """Return the name of the lock for which a key with this lease contends; empty if for none."""
    name = key.rpartition(b"/")[0]
    return name if lease and key == contender_key(name, lease) else b""


def sort_contenders(name: bytes, items: Iterable[Item]) -> list[Item]:
    """Return the contenders, the oldest first. Other keys with the prefix do not count, such as
    those of a lock with a longer name."""
    found = [item for item in items if parse_lock_name(item.key, item.lease) == name]
    return sorted(found, key=lambda item: (item.created, item.key))


class QueuePosition(Compare):
    """A contender's place in the queue, and the compare that holds only while it has had no break.

    It is known to have had none up to `revision`, and up to the key's `version`. The next put is
    harmless if the key still has its lease afterwards, because leaving and coming back takes two.
    A transaction takes the version that is known when it is made."""

    def __init__(self, item: Item, revision: int) -> None:
        self.key = item.key
        self.lease = item.lease
        self.token = item.created
        self.version = item.version
        self.revision = revision

    def _parts(self) -> tuple[RawOp, ...]:
        return (
            ("created", "=", self.token, self.key),
            ("lease", "=", self.lease, self.key),
            ("version", "<", self.version + 2, self.key),
        )

    def confirm(self, version: int, revision: int = 0) -> None:
        """Note that there was no break up to this version, and this revision."""
        self.version, self.revision = max(self.version, version), max(self.revision, revision)

    def survives(self, event: Event) -> bool:
        """Whether the key is still a contender after its next change."""
        return event.kind == "put" and bool(parse_lock_name(event.key, event.lease))

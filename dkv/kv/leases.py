"""Leases: keys that are deleted together when nobody renews them (Gray and Cheriton, 1989).

Leases are replicated state. Grants and renewals are entries, deadlines are in cluster time, and
only a TICK entry lets a lease expire. So a new leader neither starts a TTL again nor ends a lease
that was renewed.

The newest version of a key says which lease it has. The maps here are rebuilt from that at every
start.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from itertools import takewhile
from types import MappingProxyType
from typing import NamedTuple

from dkv.kv.records import FIRST_LEASE, Records
from dkv.kv.sorted_set import SortedSet
from dkv.limits import MAX_LEASE_ID, MAX_SUB_REVISIONS
from dkv.packing import pack, unpack

MAX_EXPIRED_KEYS_PER_ENTRY = MAX_SUB_REVISIONS  # per TICK entry; a lease without keys counts as one
_ID_BITS = MAX_LEASE_ID.bit_length()


class LeaseRecord(NamedTuple):
    """`deadline` is cluster time in ms. `owner` is the certificate name that granted the lease."""

    ttl_ms: int
    deadline: int
    owner: str

    def pack(self) -> bytes:
        return pack(self)


class LeasedKeys:
    """Which existing key has which lease. Only `attach` changes that."""

    def __init__(self) -> None:
        self._lease_of: dict[bytes, int] = {}
        self.lease_by_key = MappingProxyType(self._lease_of)
        # Always in order: a refused revoke may be repeated a thousand times, and must not sort.
        self._keys: dict[int, list[bytes]] = {}

    def attach(self, key: bytes, lease: int) -> None:
        """Give a key this lease instead of the one that it has; 0: none."""
        before = self._lease_of.pop(key, 0)
        if before:
            keys = self._keys[before]
            del keys[bisect_left(keys, key)]
            if not keys:
                del self._keys[before]
        if lease:
            self._lease_of[key] = lease
            insort(self._keys.setdefault(lease, []), key)

    def count(self, lease: int) -> int:
        return len(self._keys.get(lease, ()))

    def keys(self, lease: int) -> tuple[bytes, ...]:
        """Return the keys of a lease in order, which is the same on all replicas."""
        return tuple(self._keys.get(lease, ()))


class Leases:
    """All leases, by id and by deadline, and how many each owner has."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._by_id = {
            number - FIRST_LEASE: LeaseRecord(*unpack(packed))
            for number, packed in records.packed()
            if number > FIRST_LEASE
        }
        self.by_id = MappingProxyType(self._by_id)
        self._counts = Counter([record.owner for record in self._by_id.values()])
        self.ids = SortedSet(0)
        self._deadlines = SortedSet(0)
        self.ids.extend(self.by_id)
        self._deadlines.extend(sorted(_ordered(*lease) for lease in self.by_id.items()))

    def count_owned_by(self, owner: str) -> int:
        return self._counts[owner]

    def set(self, lease: int, record: LeaseRecord) -> None:
        """Grant or renew a lease. A renewal keeps the owner."""
        if lease in self.by_id:
            self._deadlines.remove(_ordered(lease, self.by_id[lease]))
        else:
            self.ids.add(lease)
            self._counts[record.owner] += 1
        self._by_id[lease] = self._records.changed[FIRST_LEASE + lease] = record
        self._deadlines.add(_ordered(lease, record))

    def remove(self, lease: int) -> None:
        record = self._by_id.pop(lease)
        self._deadlines.remove(_ordered(lease, record))
        self._counts[record.owner] -= 1
        if not self._counts[record.owner]:
            del self._counts[record.owner]
        self.ids.remove(lease)
        self._records.remove(FIRST_LEASE + lease)

    def next_expiry(self) -> int:
        """Return the earliest deadline, or 0 if there is no lease."""
        return next(self._deadlines.iter_from(0), 0) >> _ID_BITS

    def expired(self, tick: int, leased: LeasedKeys) -> Iterator[int]:
        """Yield the leases that expire by a TICK entry at this time, by deadline and id. After
        MAX_EXPIRED_KEYS_PER_ENTRY keys the rest waits for the next TICK, so that other entries are applied
        in between."""
        room = MAX_EXPIRED_KEYS_PER_ENTRY
        for each in takewhile(lambda each: each >> _ID_BITS <= tick, self._deadlines.iter_from(0)):
            lease = each & MAX_LEASE_ID
            room -= leased.count(lease) or 1
            if room < 0:
                return
            yield lease


def _ordered(lease: int, record: LeaseRecord) -> int:
    return record.deadline << _ID_BITS | lease

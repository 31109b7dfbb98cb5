"""Leases, whose keys are deleted unless the holder renews in time (Gray and Cheriton, 1989).

Leases are fully replicated. Grants and renewals go through the log, and a lease expires only when
an EXPIRE entry is applied. Deadlines use cluster time, so all replicas agree on them. A leader
change therefore neither resets a TTL nor loses a renewal.

A lease that `take` has granted *keeps its keys*: its end empties and detaches them instead.

A key is *orphaned* if its lease no longer exists. That happens only after a restore: the backup
lacks the lease, or the lease had more keys than one entry can delete. EXPIRE entries delete such
keys in batches.

The number of leases is limited, and each owner has a share of that limit. The last part of both is
reserved for *short* leases, such as those of locks (see `Leases.has_room`), because some programs
leave a long lease behind at every write. A leak of short leases heals within a minute.

The limit follows from backups, whose first part lists all leases, and must cross a slow link within
a connection's heartbeat timeout. Leases have no history, so they cannot be read in parts. Counting
them against the quota instead would let a leak stop all writes. Leases without keys are never
evicted, because their holders may be about to attach one.
"""

from collections import Counter, OrderedDict
from collections.abc import Collection, Container, Iterator
from itertools import islice
from types import MappingProxyType

from msgspec import Struct
from msgspec.msgpack import Decoder, encode
from msgspec.structs import replace

from dkv._ids import INSECURE_PRINCIPAL
from dkv._limits import MAX_LEASE_ID
from dkv_actors.core.kv.records import Records
from dkv_actors.core.kv.sorted_set import SortedSet
from dkv_actors.core.kv.steps import KEYS_PER_STEP, Steps
from dkv_actors.core.kv.store import RecordId, RecordKind
from dkv_actors.core.limits import MAX_SHORT_LEASE_TTL_MS, StateLimits
from dkv_actors.core.messages.payloads import ANONYMOUS_CREDENTIALS, Caller, Credential

# Bounds the work of an EXPIRE entry, for which other writes wait, even if its leases have no keys.
MAX_EXPIRED_LEASES_PER_ENTRY = 1_024
# The owner of a lease that was created anonymously, or imported from etcd, which records no owner.
NO_OWNER = ""
# Enough for the seconds between two polls of a backup agent, in about 5 MiB.
MAX_REMEMBERED_LEASES = 16_384
_ID_BITS = MAX_LEASE_ID.bit_length()


def lease_owner(creator: Caller) -> str:
    """Return the owner of a new lease. An anonymous client keeps its leases once it logs in."""
    return NO_OWNER if creator.credential in ANONYMOUS_CREDENTIALS else creator.name


def is_short(ttl_ms: int) -> bool:
    """Return whether a lease with this TTL may use the reserve. A lease's TTL never changes."""
    return ttl_ms <= MAX_SHORT_LEASE_TTL_MS


class LeaseRecord(Struct, frozen=True, array_like=True, gc=False):
    """The stored state of a lease.

    Attributes:
        ttl_ms: The time to live after each renewal.
        deadline: The cluster time at which the lease expires, in milliseconds.
        owner: The principal that granted the lease, or `NO_OWNER`.
        keeps_keys: Whether its end detaches its keys instead of deleting them (see `ops.Take`).
    """

    ttl_ms: int
    deadline: int
    owner: str
    keeps_keys: bool = False

    def pack(self) -> bytes:
        """Serialize the lease for storage. An ordinary one is stored as at feature level 6."""
        return encode(self if self.keeps_keys else (self.ttl_ms, self.deadline, self.owner))


_decode_record = Decoder(LeaseRecord).decode


class LeasedKeys:
    """A two-way index between live keys and leases, rebuilt from the stored keys at startup.

    Attributes:
        lease_by_key: A read-only view of the lease id of every leased key.
        orphaned: The ids of the leases that no longer exist, but still have keys.
    """

    def __init__(self) -> None:
        self._lease_by_key: dict[bytes, int] = {}
        self.lease_by_key = MappingProxyType(self._lease_by_key)
        self._keys_by_lease: dict[int, SortedSet[bytes]] = {}
        self._count_by_lease: dict[int, int] = {}
        self._bytes_by_lease: dict[int, int] = {}
        self.orphaned: set[int] = set()

    def attach(self, key: bytes, lease: int) -> None:
        """Attach a key to a lease, replacing its current lease. Lease 0 only detaches the key."""
        old_lease = self._lease_by_key.pop(key, 0)
        if old_lease:
            self._count_by_lease[old_lease] -= 1
            self._bytes_by_lease[old_lease] -= len(key)
            if self._count_by_lease[old_lease]:
                self._keys_by_lease[old_lease].remove(key)
            else:
                del self._keys_by_lease[old_lease]
                del self._count_by_lease[old_lease]
                del self._bytes_by_lease[old_lease]
        if lease:
            self._lease_by_key[key] = lease
            if lease not in self._keys_by_lease:
                self._keys_by_lease[lease] = SortedSet(b"")
                self._count_by_lease[lease] = 0
                self._bytes_by_lease[lease] = 0
            self._keys_by_lease[lease].add(key)
            self._count_by_lease[lease] += 1
            self._bytes_by_lease[lease] += len(key)
        # This comes last, because the only key of a lease may have been attached to it again.
        if old_lease and old_lease not in self._count_by_lease:
            self.orphaned.discard(old_lease)

    def free(self) -> Steps[None]:
        """Release the keys in steps. The index cannot be used afterwards."""
        while self._keys_by_lease:
            for key in self._keys_by_lease.popitem()[1]:
                del self._lease_by_key[key]
                if not len(self._lease_by_key) % KEYS_PER_STEP:
                    yield

    def find_orphans(self, existing_leases: Container[int]) -> None:
        """Compute `orphaned`, after loading the keys or removing a lease that has keys."""
        self.orphaned = {lease for lease in self._count_by_lease if lease not in existing_leases}

    def copy_lease_ids(self) -> frozenset[int]:
        """Return the ids of the leases that have keys now."""
        return frozenset(self._count_by_lease)

    def key_bytes(self, lease: int) -> int:
        """Return the total size of the keys attached to a lease."""
        return self._bytes_by_lease.get(lease, 0)

    def count(self, lease: int) -> int:
        """Return the number of keys attached to a lease."""
        return self._count_by_lease.get(lease, 0)

    def iter_from(self, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """Iterate in order over a lease's keys from `start` on. They must not change meanwhile."""
        keys = self._keys_by_lease.get(lease)
        if keys is None:
            return iter(())
        return keys.iter_from(start) if start else iter(keys)

    def keys(self, lease: int) -> tuple[bytes, ...]:
        """Return a lease's keys, sorted so that all replicas delete them in the same order."""
        return tuple(self._keys_by_lease.get(lease, ()))


class Leases:
    """All leases, loaded from and saved to the given `Records`.

    Attributes:
        records: Where the leases are stored.
        by_id: A read-only view of the leases.
        ids: The lease ids in ascending order.
        recently_ended: The latest leases that kept their keys, and have ended. An incremental
            backup needs them, because the history does not show what kind a lease was. This is
            not stored, and may differ between replicas.
    """

    def __init__(self, records: Records) -> None:
        self.records = records
        self._by_id = {
            lease: _decode_record(packed)
            for lease, packed in records.of_kind(RecordKind.LEASE).items()
        }
        self.by_id = MappingProxyType(self._by_id)
        self.recently_ended: OrderedDict[int, LeaseRecord] = OrderedDict()
        self._count_by_owner = Counter([record.owner for record in self._by_id.values()])
        self._short_count_by_owner = Counter(
            [record.owner for record in self._by_id.values() if is_short(record.ttl_ms)]
        )
        self.ids = SortedSet(0)  # The argument is a lower bound for the values.
        self.ids.extend(sorted(self.by_id))
        self._expiry_queue = SortedSet(0)
        self._expiry_queue.extend(
            sorted(_expiry_key(lease, record) for lease, record in self.by_id.items())
        )

    def load(self, lease: int, packed: bytes) -> None:
        """Index a lease that `records` has loaded since. Raises `ValueError` if it is malformed."""
        self._index(lease, _decode_record(packed))

    def make_ordinary(self) -> None:
        """Make all existing leases delete their keys when they end."""
        for lease in [lease for lease, record in self._by_id.items() if record.keeps_keys]:
            self.set(lease, replace(self._by_id[lease], keeps_keys=False))
        self.recently_ended.clear()

    def count_owned_by(self, owner: str) -> int:
        """Return the number of leases that a principal owns."""
        return self._count_by_owner[owner]

    def count_of_largest_owner(self) -> int:
        """Return the most leases that one authenticated principal owns."""
        counts = dict(self._count_by_owner)  # Monitoring calls this from another thread.
        counts.pop(NO_OWNER, None)
        counts.pop(INSECURE_PRINCIPAL, None)
        return max(counts.values(), default=0)

    def has_room(
        self, limits: StateLimits, caller: Caller, ttl_ms: int, pending_ttls_ms: Collection[int]
    ) -> bool:
        """Return whether a caller may be granted another lease.

        A principal gets one only while it owns fewer leases than there are free slots. The first
        principal can thus take half of the slots, a second one half of the remainder, and so on.
        In insecure mode and on an open etcd port, all clients are one, and may use every slot.

        Args:
            limits: The number of slots, and how many of them only short leases may take.
            caller: The principal that asks for the lease.
            ttl_ms: The lease's TTL.
            pending_ttls_ms: The TTLs of the leases that the same transaction has granted so far.
        """
        free_count = limits.leases_max - len(self._by_id) - len(pending_ttls_ms)
        if not is_short(ttl_ms):
            free_count -= limits.leases_reserved
        if caller.credential in (Credential.ANONYMOUS, Credential.TRUSTED):
            return free_count > 0
        owner = lease_owner(caller)
        if self._count_by_owner[owner] + len(pending_ttls_ms) < free_count:
            return True
        # A share shrinks as others take leases, so a principal's long leases may already exceed
        # it. They therefore do not count against its half of the reserve.
        short_count = self._short_count_by_owner[owner] + sum(map(is_short, pending_ttls_ms))
        return is_short(ttl_ms) and short_count < min(free_count, limits.leases_reserved // 2)

    def set(self, lease: int, record: LeaseRecord) -> None:
        """Grant or renew a lease. A renewal must not change the owner or the TTL."""
        self._index(lease, record)
        self.records.put(RecordId(RecordKind.LEASE, lease), record)

    def _index(self, lease: int, record: LeaseRecord) -> None:
        if lease in self.by_id:
            self._expiry_queue.remove(_expiry_key(lease, self.by_id[lease]))
        else:
            self.ids.add(lease)
            self._count(record, 1)
        self._by_id[lease] = record
        self._expiry_queue.add(_expiry_key(lease, record))

    def remove(self, lease: int) -> None:
        """Remove an existing lease. The caller is responsible for deleting its keys."""
        record = self._by_id.pop(lease)
        self._expiry_queue.remove(_expiry_key(lease, record))
        self._count(record, -1)
        self.ids.remove(lease)
        self.records.remove(RecordId(RecordKind.LEASE, lease))
        self.recently_ended.pop(lease, None)
        if record.keeps_keys:
            self.recently_ended[lease] = record
            if len(self.recently_ended) > MAX_REMEMBERED_LEASES:
                self.recently_ended.popitem(last=False)

    def _count(self, record: LeaseRecord, change: int) -> None:
        owner = record.owner
        self._count_by_owner[owner] += change
        self._short_count_by_owner[owner] += change if is_short(record.ttl_ms) else 0
        if not self._count_by_owner[owner]:
            del self._count_by_owner[owner]
            del self._short_count_by_owner[owner]

    def next_expiry(self) -> int:
        """Return the earliest deadline, or 0 if there are no leases."""
        return next(self._expiry_queue.iter_from(0), 0) >> _ID_BITS

    def expired(self, cluster_time_ms: int) -> Iterator[int]:
        """Yield the leases that an EXPIRE entry at this time may remove, by deadline and id."""
        for expiry_key in islice(self._expiry_queue.iter_from(0), MAX_EXPIRED_LEASES_PER_ENTRY):
            deadline, lease = divmod(expiry_key, 1 << _ID_BITS)
            if deadline > cluster_time_ms:
                return
            yield lease


def _expiry_key(lease: int, record: LeaseRecord) -> int:
    """Return an integer that sorts by deadline and then by lease id."""
    return record.deadline << _ID_BITS | lease

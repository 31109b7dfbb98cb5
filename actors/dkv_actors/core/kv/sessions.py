"""Client sessions, which ensure that a retried write executes only once (Raft thesis §6.3).

Sessions are replicated state. They depend only on log entries and on fixed limits. Their idle time
is therefore measured in cluster time.

Every write in a session has a sequence number, and a request is a batch of writes with consecutive
numbers. A session caches the response to each request until the client acknowledges it. Caching
only the last response would not be enough, because pipelined requests can arrive in any order.

Programs often exit without closing their session, so idle sessions are evicted when a session limit
is reached. Sessions are also evicted when one principal's cached responses use too much memory. A
client that uses an evicted session gets `session_lost`: the outcome of its retry is unknown, but no
write executes twice.

A shorter idle timeout would not replace eviction, because sessions must outlast an outage.
"""

from bisect import bisect_left, bisect_right, insort
from functools import lru_cache
from operator import attrgetter
from zlib import crc32

from msgspec import Struct
from msgspec.structs import astuple

from dkv._errors import Code
from dkv._limits import INT_MAX, SEQUENCE_WINDOW
from dkv._packing import pack, unpack
from dkv_actors.core.kv.records import Records
from dkv_actors.core.kv.store import RecordId, RecordKind
from dkv_actors.core.limits import MAX_SESSION_BYTES_PER_PRINCIPAL, SESSION_IDLE_MS, StateLimits

# The estimated memory of a cached response, apart from its payload. It decides when sessions are
# evicted, so replicas would diverge if a new release used a different value.
_RESPONSE_OVERHEAD_BYTES = 256
# Gives equal responses in different sessions different hashes.
_SESSION_HASH_FACTOR = 1_000_003
# `skip_ids` moves ids into [2^51, 2^52). Ids thus stay below 2^53 and are exact as JSON numbers.
_ID_RANGE = 2**51


@lru_cache(1_024)  # Every write needs one, and creating a named tuple is slow.
def _record_id(session_id: int) -> RecordId:
    return RecordId(RecordKind.SESSION, session_id)


class CachedResponse(Struct, frozen=True, gc=False):
    """The outcome of an executed request. The field order is part of the storage format.

    Attributes:
        first_sequence: The sequence number of the request's first write.
        count: The number of writes in the request.
        digest: A hash of the writes, which distinguishes a retry from a reused sequence number.
        packed: The serialized response.
    """

    first_sequence: int
    count: int
    digest: bytes
    packed: bytes

    def size_bytes(self) -> int:
        """Return how much this response counts toward its owner's memory limit."""
        return len(self.packed) + _RESPONSE_OVERHEAD_BYTES


class Session:
    """One client's cache of responses.

    Attributes:
        owner: The principal that opened the session.
        last_used_ms: The cluster time of the last use.
        lowest_sequence: The lowest sequence number that the client has not acknowledged.
        size_bytes: The total size of the cached responses.
    """

    def __init__(self, owner: str, last_used_ms: int) -> None:
        self.owner = owner
        self.last_used_ms = last_used_ms
        self.lowest_sequence = 1
        self.size_bytes = 0
        # The responses by first sequence number, and those numbers in ascending order.
        self._responses: dict[int, CachedResponse] = {}
        self._sequences: list[int] = []

    def acknowledge(self, lowest_sequence: int) -> None:
        """Discard the responses to all requests that start below `lowest_sequence`."""
        count = bisect_left(self._sequences, lowest_sequence)
        for sequence in self._sequences[:count]:
            response = self._responses.pop(sequence)
            self.size_bytes -= response.size_bytes()
            lowest_sequence = max(lowest_sequence, sequence + response.count)
        del self._sequences[:count]
        self.lowest_sequence = lowest_sequence

    def deduplicate(
        self, first_sequence: int, count: int, lowest_sequence: int, digest: bytes
    ) -> bytes | Code | None:
        """Decide whether a request is new, a retry, or invalid.

        Args:
            first_sequence: The sequence number of the request's first write.
            count: The number of writes in the request.
            lowest_sequence: The client has received the responses for all lower numbers.
            digest: A hash of the writes.

        Returns:
            None if the request must be executed, the cached response if it is a retry, or the
            code with which to reject it. A cached response always has `count` results.
        """
        if lowest_sequence > self.lowest_sequence:
            self.acknowledge(lowest_sequence)
        if first_sequence < self.lowest_sequence:
            return Code.STALE_SEQUENCE
        if first_sequence + count - self.lowest_sequence > SEQUENCE_WINDOW:
            return Code.SEQUENCE_WINDOW
        response = self._responses.get(first_sequence)
        if response is not None:
            is_retry = response.count == count and response.digest == digest
            return response.packed if is_retry else Code.SEQUENCE_REUSED
        # The request's sequence numbers must not overlap those of another request.
        index = bisect_right(self._sequences, first_sequence + count - 1)
        if index:
            neighbor = self._responses[self._sequences[index - 1]]
            if neighbor.first_sequence + neighbor.count > first_sequence:
                return Code.SEQUENCE_REUSED
        return None

    def add(self, response: CachedResponse) -> None:
        """Cache the response to a request, replacing its unfinished response if there is one."""
        if unfinished := self._responses.get(response.first_sequence):
            self.size_bytes -= unfinished.size_bytes()
        else:
            insort(self._sequences, response.first_sequence)
        self._responses[response.first_sequence] = response
        self.size_bytes += response.size_bytes()

    def pack(self) -> bytes:
        """Serialize the session for storage."""
        responses = [astuple(self._responses[sequence]) for sequence in self._sequences]
        return pack((self.owner, self.last_used_ms, self.lowest_sequence, responses))

    @classmethod
    def unpack(cls, packed: bytes) -> Session:
        """Deserialize the output of `pack`."""
        owner, last_used_ms, lowest_sequence, responses = unpack(packed, use_list=False)
        session = cls(owner, last_used_ms)
        session.lowest_sequence = lowest_sequence
        for fields in responses:
            session.add(CachedResponse(*fields))
        return session


class Sessions:
    """All sessions, loaded from and saved to the given `Records`.

    Attributes:
        last_id: The most recent session id. The next session gets the following id.
    """

    def __init__(self, limits: StateLimits, records: Records, last_id: int) -> None:
        self.last_id = last_id
        self._limits = limits
        self._records = records
        self._sessions = {
            session_id: Session.unpack(packed)
            for session_id, packed in records.of_kind(RecordKind.SESSION).items()
        }
        # Each owner's sessions are ordered by `last_used_ms`. The order of ties differs between
        # replicas, because a restart changes it.
        self._by_owner: dict[str, dict[int, Session]] = {}
        for session_id in sorted(self._sessions, key=self._lru_key):
            session = self._sessions[session_id]
            self._by_owner.setdefault(session.owner, {})[session_id] = session
        # Summing an owner's memory on every write would be slow, so the sum is computed only when
        # this upper bound exceeds the limit. A restart resets the bound to the exact sum, so it
        # differs between replicas and must never trigger an eviction by itself.
        self._size_bounds = {owner: self.bytes_owned_by(owner) for owner in self._by_owner}
        self._response_hash = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def count_owned_by(self, owner: str) -> int:
        """Return the number of sessions that a principal has open."""
        return len(self._by_owner.get(owner, ()))

    def bytes_owned_by(self, owner: str) -> int:
        """Return the total size of a principal's cached responses."""
        return sum(map(attrgetter("size_bytes"), self._by_owner.get(owner, {}).values()))

    def skip_ids(self, random: bytes) -> None:
        """Skip a random number of session ids, and all small ids.

        After a cluster is wiped or rolled back, clients may still hold session ids from before.
        Issuing those ids again would make two clients share a session.
        """
        self.last_id = _ID_RANGE + (self.last_id + int.from_bytes(random)) % _ID_RANGE

    def open(self, owner: str, cluster_time_ms: int, has_priority: bool = False) -> int | None:
        """Open a session, evicting an idle session if a limit is reached.

        Args:
            owner: The principal that opens the session.
            cluster_time_ms: The time of the current log entry.
            has_priority: Whether another owner's session may be evicted even if it is not idle.
                If an attacker keeps all sessions busy, an admin still needs one for the write that
                revokes the attacker's access.

        Returns:
            The session id, or None if too many sessions are in use.
        """
        if not self._ensure_capacity(owner, cluster_time_ms, has_priority):
            return None
        self.last_id += 1
        session = Session(owner, cluster_time_ms)
        self._sessions[self.last_id] = session
        self._by_owner.setdefault(owner, {})[self.last_id] = session
        self._records.put(_record_id(self.last_id), session)
        return self.last_id

    def _ensure_capacity(self, owner: str, cluster_time_ms: int, has_priority: bool) -> bool:
        """Evict a session if necessary, and return whether the owner can open another session.

        At the cluster-wide limit, the candidates are this owner and owners with more sessions,
        largest first. A principal that floods the cluster thus cannot evict the sessions of
        principals that have fewer.
        """
        own_count = self.count_owned_by(owner)
        if own_count >= self._limits.sessions_per_name_max:
            candidates = [owner]
        elif len(self._sessions) >= self._limits.sessions_max:
            candidates = [
                principal
                for principal, session_ids in self._by_owner.items()
                if principal == owner or len(session_ids) > own_count
            ]
        else:
            return True
        candidates.sort(key=lambda principal: (-self.count_owned_by(principal), principal))
        for principal in candidates:
            oldest_id = self._find_oldest(principal)
            idle_ms = cluster_time_ms - self._sessions[oldest_id].last_used_ms
            if idle_ms >= SESSION_IDLE_MS or (has_priority and principal != owner):
                self.close(oldest_id)
                return True
        return False

    def _find_oldest(self, owner: str) -> int:
        """Return the id of an owner's least recently used session, as `_lru_key` orders them."""
        oldest_id = INT_MAX
        oldest_use_ms = INT_MAX
        for session_id, session in self._by_owner[owner].items():
            if session.last_used_ms > oldest_use_ms:
                break
            if session_id < oldest_id:
                oldest_id = session_id
                oldest_use_ms = session.last_used_ms
        return oldest_id

    def _lru_key(self, session_id: int) -> tuple[int, int]:
        # The id breaks ties, so that all replicas evict the same session.
        return self._sessions[session_id].last_used_ms, session_id

    def close(self, session_id: int) -> None:
        """Remove an existing session."""
        owner = self._sessions.pop(session_id).owner
        del self._by_owner[owner][session_id]
        if not self._by_owner[owner]:
            del self._by_owner[owner]
            self._size_bounds.pop(owner, None)
        self._records.remove(_record_id(session_id))

    def use(self, session_id: int, owner: str, cluster_time_ms: int) -> Session | Code:
        """Return a session and reset its idle time, or an error code if `owner` cannot use it."""
        session = self._sessions.get(session_id)
        if session is None:
            return Code.SESSION_LOST
        if session.owner != owner:
            return Code.DENIED
        if cluster_time_ms > session.last_used_ms:
            session.last_used_ms = cluster_time_ms
            owned = self._by_owner[owner]
            owned[session_id] = owned.pop(session_id)
        self._records.put(_record_id(session_id), session)
        return session

    def record(self, session_id: int, session: Session, response: CachedResponse) -> None:
        """Cache the response to an executed request, even if all of its writes failed."""
        session.add(response)
        # The request may have closed its session, or caused it to be serialized since `use`.
        if session_id in self._sessions:
            self._records.put(_record_id(session_id), session)
        owner = session.owner
        self._size_bounds[owner] = self._size_bounds.get(owner, 0) + response.size_bytes()
        seed = session_id * _SESSION_HASH_FACTOR + response.first_sequence
        self._response_hash += crc32(response.packed, seed & 0xFFFFFFFF)

    def take_response_hash(self) -> int:
        """Return the summed hashes of the responses recorded since the previous call.

        The sum becomes part of the state hash, which replicas compare to detect divergence.
        """
        response_hash = self._response_hash
        self._response_hash = 0
        return response_hash

    def limit_memory(self, owner: str, current_id: int) -> None:
        """Evict an owner's least recently used sessions until it is within its memory limit.

        Args:
            owner: The principal that has just written.
            current_id: The session of that write, which is never evicted.
        """
        if self._size_bounds.get(owner, 0) <= MAX_SESSION_BYTES_PER_PRINCIPAL:
            return
        size = self.bytes_owned_by(owner)
        if size > MAX_SESSION_BYTES_PER_PRINCIPAL:
            for session_id in sorted(
                self._by_owner[owner].keys() - {current_id}, key=self._lru_key
            ):
                size -= self._sessions[session_id].size_bytes
                self.close(session_id)
                if size <= MAX_SESSION_BYTES_PER_PRINCIPAL:
                    break
        self._size_bounds[owner] = size

    def expire(self, cluster_time_ms: int) -> None:
        """Close the sessions that have been idle for at least the session TTL."""
        expired_ids = [
            session_id
            for session_id, session in self._sessions.items()
            if session.last_used_ms + self._limits.session_ttl_ms <= cluster_time_ms
        ]
        for session_id in sorted(expired_ids):
            self.close(session_id)

    def next_expiry(self) -> int:
        """Return the earliest cluster time at which a session can expire, or 0 without sessions."""
        if not self._sessions:
            return 0
        oldest_use_ms = min(session.last_used_ms for session in self._sessions.values())
        return oldest_use_ms + self._limits.session_ttl_ms

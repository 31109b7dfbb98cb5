"""The open connections of one port: their ids, and which one must leave when there are too many.

Two threads use a `Connections` without locks. The ZAP handler's thread records which connections
open and close; the event loop looks up the sender of each message. Each thread writes only its
own part, in the order that the methods state.

A connection's id is a number that only rises, and a proof (a keyed hash) that this node has issued
it. So no id is used twice, no client can guess or choose one, and the node need not remember an id
before the first message under it arrives.

The system reuses a descriptor as soon as its connection has ended. The order of events tells which
connection a message belongs to: connections are recorded before an id is issued, and both take the
next number. An id belongs to the connection that had the descriptor when the id was issued, so
never to one that was recorded later.

A client that has shown a certificate keeps its place, within its name's share: half of the places.
An eighth is nobody's share, so that an admin, who needs none, always gets in. A node's certificate
has no share: it only joins, and may never have been invited. All other connections are guests, and
stay until a newcomer needs the place. A guest that has sent nothing is *silent*, and must leave
before the others: it has no handshake to lose. Otherwise the guest that connected first must leave
first: it has had the most time to show a certificate.

What an ended connection has sent stays in libzmq until the port has read it, and the kernel counts
it no more. So a key could fill the memory with such *remains*, by one connection after another. A
key that has left many is *barred*: its connections are ended, and new ones wait until the port has
read its remains. Guests count as one key.
"""

import os
from collections import OrderedDict, deque
from collections.abc import Callable
from hashlib import blake2b
from hmac import compare_digest
from itertools import count
from typing import NamedTuple

from dkv.limits import KIB, MAX_ORPHANED_FRAMES, MS, SECOND
from dkv_actors.net.descriptors import ConnectionLimits, Traffic, read_traffic
from dkv_actors.client_limiter import ClientLimiter

_NUMBER_BYTES = 6
_MAC_BYTES = 10
# The time that a guest has before it may be made to leave. When strangers were ended sooner, they
# reconnected at once, and their handshakes took a whole processor (measured); after a refused
# handshake libzmq does not try again. It must be less than a port's HANDSHAKE_IVL (3 s). Otherwise
# silent connections would end by themselves at that very moment, be replaced by other silent ones,
# and no guest would ever be old enough to leave.
_AUTHENTICATION_GRACE_US = 2 * SECOND
# The time that a connection has to say something, before it may be made to leave as silent. A
# ZeroMQ client sends the first bytes of its greeting at once. The rest waits for the node's
# greeting: on a busy node, clients that had sent only those bytes were not silent but waiting.
_SILENCE_GRACE_US = 300 * MS
# The least time between two guests that leave for newcomers. Otherwise strangers would take turns:
# one that was ended reconnects and has another one ended. With 1 s, honest newcomers waited that
# long; now they wait 20 ms.
_EVICTION_INTERVAL_US = 20 * MS
_HANDSHAKE_BYTES = 1 * KIB  # at most
_ORPHANED_FRAME_BYTES = 8 * KIB  # of remains: a larger frame counts as several
_UNLIMITED = ConnectionLimits(2**30, 2**30)


class KeyHolder(NamedTuple):
    """Who has shown a certificate for a key. The name "" needs no share."""

    name: str
    is_node: bool = False


def trust_all(user_id: str) -> KeyHolder | None:
    """The holder of a key at a port whose handshake admits only trusted ones."""
    return KeyHolder("") if user_id else None


class BacklogSample(NamedTuple):
    """A connection's `read` and `frames` at some time, and the frames per byte just before it."""

    bytes_read: int
    frames_read: int
    frames_per_byte: float = 0.0


class Connection:
    """One connection. `descriptor` is its file descriptor, which may belong to another connection
    as soon as `is_open` is false. `id`, `user_id` and `address` are empty until its first message.
    `guest_messages` counts its messages as a guest. `read` counts the bytes that the port has read
    from it, as they were on the wire, or a few more. `overhead` counts those of handshake and
    heartbeats up to `settled_us`, when the other side had `acked` bytes. `name` is set if it keeps
    its place by that name's share."""

    def __init__(self, descriptor: int, number: int, accepted_us: int) -> None:
        self.descriptor = descriptor
        self.number = number
        self.accepted_us = accepted_us
        self.is_open = True
        self.is_closing = False
        self.id = b""
        self.user_id = ""
        self.unauthenticated_messages = 0
        self.bytes_read = self.bytes_acked = 0
        self.frames_read = 0  # that the port has read
        self.sample: BacklogSample | None = None  # written by the ZAP handler's thread
        self.principal = self.address = ""
        self.overhead_bytes = _HANDSHAKE_BYTES
        self.overhead_updated_us = accepted_us


class Connections:
    """The connections of one port. `holder_of` tells who has shown a certificate for a key (a
    User-Id). `traffic` returns the kernel's counts for a descriptor.
    `takes_any_id`: without security, clients may choose their ids. `events` is the endpoint where
    the ZAP handler hears which connections open and close; empty if it does not listen. `ended`, if
    set, is called with the id of each connection that has ended after a message of it was read."""

    def __init__(
        self,
        limits: ConnectionLimits = _UNLIMITED,
        get_key_holder: Callable[[str], KeyHolder | None] = trust_all,
        *,
        traffic: Callable[[int], Traffic] = read_traffic,
        accepts_any_id: bool = False,
        monitor_endpoint: str = "",
    ) -> None:
        self.monitor_endpoint = monitor_endpoint
        self.limits = limits
        self.on_close: Callable[[bytes], None] | None = None
        self.by_id: dict[bytes, Connection] = {}  # those that have shown a certificate
        self.to_close: deque[Connection] = deque()  # the ZAP handler must end these
        self.orphaned_frames: dict[str, int] = {}  # frames that the port has read, by key; "": of guests
        self._round = 0  # see `note_turn`
        self._read_in_round: set[bytes] = set()  # routing ids
        self._last_rounds: dict[str, int] = {}  # in which each key last had remains
        self._open: dict[int, Connection] = {}  # by descriptor
        # Those of `_open` that keep no place; this is checked only when the port is full.
        self._evictable: OrderedDict[int, Connection] = OrderedDict()
        # Those of `_open` that were silent when last checked; some may have spoken since.
        self._silent: OrderedDict[int, Connection] = OrderedDict()
        self._get_key_holder = get_key_holder
        self._accepts_any_id = accepts_any_id
        self._traffic = traffic
        half = (limits.capacity + 1) // 2
        most = limits.capacity - (limits.capacity + 7) // 8
        self._reservations = ClientLimiter("connections", connection=most, principal=half, node=most)
        self._secret = os.urandom(32)
        self._numbers = count(1)
        self._last_eviction_us = 0  # when a guest last had to leave for a newcomer

    def __len__(self) -> int:
        return len(self._open)

    def is_unauthenticated(self, user_id: str) -> bool:
        """Whether this key has shown no certificate. Both threads may call this."""
        return self._get_key_holder(user_id) is None

    def get_key_holder(self, user_id: str) -> KeyHolder | None:
        """Return who has authenticated with this key, if anyone. Both threads may call this."""
        return self._get_key_holder(user_id)

    def is_blocked(self, user_id: str) -> bool:
        """Whether a new connection of this key must wait. Both threads may call this."""
        return self.orphaned_frames.get("" if self.is_unauthenticated(user_id) else user_id, 0) > MAX_ORPHANED_FRAMES

    # -- called by the ZAP handler's thread ------------------------------------------------------
    def add(self, descriptor: int, now_us: int) -> bool:
        """Record a connection that was accepted. Returns whether it may stay: if so many are open
        that the process may run out of descriptors, a guest must leave, or else this one."""
        connection = Connection(descriptor, next(self._numbers), now_us)
        self._open[descriptor] = connection
        self._evictable[descriptor] = self._silent[descriptor] = connection
        if self._active_count > self.limits.capacity + self.limits.margin:
            candidate = self._find_overdue_silent(now_us) or self._find_overdue_evictable(now_us) or connection
            self._evict(candidate)
            return candidate is not connection
        return True

    def admit(self, user_id: str, now_us: int) -> bool:
        """Whether one more client may connect. If the port is full, a guest must leave for it. A
        client that would keep its place need not wait until a guest's time is over."""
        if self._active_count <= self.limits.capacity:
            return True
        candidate = self._find_overdue_silent(now_us)
        if candidate is None:
            candidate = self._find_oldest_evictable()
            may_evict = now_us - self._last_eviction_us >= _EVICTION_INTERVAL_US and self._find_overdue_evictable(now_us)
            if candidate is None or not (may_evict or self._can_reserve(self._get_key_holder(user_id))):
                return False
            self._last_eviction_us = now_us
        self._evict(candidate)
        return True

    def all(self) -> list[Connection]:
        """All open connections. Both threads may call this: the list is made in one step."""
        return list(self._open.values())

    @property
    def _active_count(self) -> int:
        return len(self._open) - len(self.to_close)

    def _evict(self, candidate: Connection) -> None:
        del self._evictable[candidate.descriptor]
        self._silent.pop(candidate.descriptor, None)
        self.request_close(candidate)

    def _find_overdue_silent(self, now_us: int) -> Connection | None:
        """The silent connection that came first, if its time is over. One that has spoken is
        checked only once, so this takes constant time on average."""
        while self._silent:
            descriptor, oldest = next(iter(self._silent.items()))
            if now_us - oldest.accepted_us < _SILENCE_GRACE_US:
                return None
            if not oldest.id and self._traffic(descriptor).received == 0:
                return oldest
            del self._silent[descriptor]
        return None

    def _find_overdue_evictable(self, now_us: int) -> Connection | None:
        """The guest that connected first, if its time is over."""
        candidate = self._find_oldest_evictable()
        return candidate if candidate and now_us - candidate.accepted_us >= _AUTHENTICATION_GRACE_US else None

    def _find_oldest_evictable(self) -> Connection | None:
        while self._evictable:
            descriptor, candidate = next(iter(self._evictable.items()))
            holder = self._get_key_holder(candidate.user_id)
            if holder is None or not self._can_reserve(holder):
                return candidate
            del self._evictable[descriptor]
            if holder.name:
                candidate.principal = holder.name
                self._reservations.add(b"", holder.name, 1)
        return None

    def _can_reserve(self, holder: KeyHolder | None) -> bool:
        """Whether one more connection of this holder would keep its place."""
        if holder is None or holder.is_node:
            return False
        return not holder.name or not self._reservations.rejection_reason(b"", holder.name)

    def remove(self, descriptor: int) -> None:
        """Record that a connection has ended. Its messages may still be waiting at the port."""
        connection = self._open.pop(descriptor, None)
        if connection is not None:
            self._evictable.pop(descriptor, None)
            self._silent.pop(descriptor, None)
            connection.is_open = False
            if connection.principal:
                self._reservations.add(b"", connection.principal, -1)
            self.by_id.pop(connection.id, None)
            if connection.id and self.on_close is not None:  # last: its messages are ignored by now
                self.on_close(connection.id)

    def generate_id(self) -> bytes:
        """A new id, for a connection that is being admitted. All connections that were accepted
        before must have been recorded with `enter`."""
        number = next(self._numbers).to_bytes(_NUMBER_BYTES, "big")
        return number + self._compute_mac(number)

    # -- called by the event loop's thread -------------------------------------------------------
    def identify(self, routing_id: bytes, user_id: str, descriptor: int) -> Connection | None:
        """The connection that sent a message under an id that is not in `by_id`: a guest, or a
        client that has just shown its certificate. None if this node did not issue the id."""
        number = self._verify_id(routing_id)
        if not number:
            return None
        connection = self._open.get(descriptor)
        if connection is None or connection.number > number:  # the sender's has ended meanwhile
            connection = Connection(descriptor, number, 0)
            connection.is_open = False
        connection.id = routing_id
        connection.user_id = user_id
        connection.unauthenticated_messages += 1
        if not self.is_unauthenticated(user_id):
            self.by_id[routing_id] = connection
            if not connection.is_open:  # it may just have ended, and `leave` did not see the id yet
                del self.by_id[routing_id]
        return connection

    def count_orphaned_frame(self, user_id: str, size: int) -> list[Connection]:
        """Count a frame of an ended connection. If that bars its key, returns the connections to
        end: the key's, and the guests, which may have the same key and have not said so yet."""
        key = "" if self.is_unauthenticated(user_id) else user_id
        self._last_rounds[key] = self._round
        before = self.orphaned_frames.get(key, 0)
        self.orphaned_frames[key] = after = before + 1 + size // _ORPHANED_FRAME_BYTES
        if not before <= MAX_ORPHANED_FRAMES < after:
            return []
        return [connection for connection in self.all() if connection.user_id == key or self.is_unauthenticated(connection.user_id)]

    def note_read(self, routing_id: bytes) -> bool:
        """Note whose message the port reads. Call this for every message while there are remains.

        A ROUTER reads its connections in turn, so a round is over when an id repeats, and a key has
        no remains left if two rounds had none. It need not wait for those of other keys.

        Returns:
            Whether the remains of some key have now all been read.
        """
        if routing_id not in self._read_in_round:
            self._read_in_round.add(routing_id)
            return False
        self._read_in_round = {routing_id}
        self._round += 1
        finished = [key for key, last in self._last_rounds.items() if self._round - last > 2]
        for key in finished:
            del self._last_rounds[key]
            del self.orphaned_frames[key]
        return bool(finished)

    def clear_orphaned_frames(self) -> None:
        """Note that the port has read all messages."""
        self.orphaned_frames.clear()
        self._last_rounds.clear()
        self._read_in_round.clear()

    def request_close(self, connection: Connection) -> bool:
        """Ask the ZAP handler to end this connection. Returns False if that was asked before. Both
        threads may call this."""
        if connection.is_closing:
            return False
        connection.is_closing = True
        self.to_close.append(connection)
        return True

    def get(self, descriptor: int) -> Connection | None:
        """The open connection with this descriptor."""
        return self._open.get(descriptor)

    def _verify_id(self, routing_id: bytes) -> int:
        number = routing_id[:_NUMBER_BYTES]
        mac = routing_id[_NUMBER_BYTES:]
        if compare_digest(mac, self._compute_mac(number)):
            return int.from_bytes(number, "big")
        return 1 << 8 * _NUMBER_BYTES if self._accepts_any_id else 0

    def _compute_mac(self, number: bytes) -> bytes:
        return blake2b(number, key=self._secret, digest_size=_MAC_BYTES).digest()

"""A port's connection table: issues routing ids, and chooses whom to evict when the port is full.

A port is a listening ZeroMQ ROUTER socket. Two threads share its table without locks. The thread of
the ZAP (ZeroMQ authentication) handler records connections as they open and close, and the event
loop looks up the sender of each message. Each thread writes only its own fields, so the order of
the assignments in these methods matters.

Routing ids. An id is an increasing number followed by a MAC of that number. Ids are therefore never
reused and cannot be guessed, and the node need not store an id before it is first used.

A connection's first message is matched to it by file descriptor. By the time the message is read,
however, a newer connection may have reused that descriptor. To detect this, connections and ids are
numbered by the same counter, and a connection is recorded before its id is issued. A connection
with a higher number than the message's id therefore cannot be the sender.

Eviction. An authenticated client reserves its connection slot. One principal can reserve half of
the slots, and all principals together seven eighths. Admins are exempt, so they can always connect.
A client with a node certificate reserves nothing: it connects only to ask to join, and the
certificate does not prove that an admin has added it as a member.

Connections without a reservation are evicted when a new client needs the slot. Silent connections,
which have sent nothing, go first because they have not even begun a handshake. After them the
oldest goes, because it has had the most time to authenticate.

Orphaned frames. Frames from a closed connection stay in libzmq's memory until the port reads them.
The limit on unread input (see the module `unread_limit`) covers only open connections, so a client
could exhaust memory by sending and reconnecting repeatedly. A public key with too many orphaned
frames is therefore blocked: its connections are closed, and new ones wait until those frames have
been read. All unauthenticated clients count as one key.
"""

import os
from collections import OrderedDict, deque
from collections.abc import Callable
from hashlib import blake2b
from hmac import compare_digest
from itertools import count
from typing import NamedTuple

from dkv._host.tcp_traffic import Traffic, read_traffic
from dkv._limits import KIB, MS, SECOND
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.principal import KeyHolder
from dkv_actors.runtime.net.descriptors import ConnectionLimits

# A closed connection can leave frames that the node has yet to process. A client whose public key
# has more such frames than this must wait before it reconnects.
MAX_ORPHANED_FRAMES = 10_000

_NUMBER_BYTES = 6
_MAC_BYTES = 10
# How long a client has to authenticate before it can be evicted. Evicted clients reconnect at once,
# unlike those whose handshake is rejected, so evicting sooner can saturate a CPU with handshakes.
# This must be shorter than the port's HANDSHAKE_IVL of 3 s. Otherwise stalled connections would
# time out and be replaced by new ones before any became old enough to evict.
_AUTHENTICATION_GRACE_US = 2 * SECOND
# How long a connection may send nothing before it can be evicted. A ZeroMQ client sends the start
# of its greeting immediately, but then waits for the node's greeting. On a busy node that can take
# a while, so a connection that has sent any bytes at all does not count as silent.
_SILENCE_GRACE_US = 300 * MS
# Evictions are rate-limited, because each evicted client may reconnect and evict the next one. The
# interval is short because legitimate new clients have to wait for it.
_EVICTION_INTERVAL_US = 20 * MS
_HANDSHAKE_BYTES = 1 * KIB  # An upper bound.
_ORPHANED_FRAME_BYTES = 8 * KIB  # A larger orphaned frame counts as several.
_UNLIMITED = ConnectionLimits(2**30, 2**30)


def trust_all(user_id: str) -> KeyHolder | None:
    """Treat every key as authenticated, for a port whose handshake admits only trusted keys."""
    # A holder without a name is exempt from the limits on reservations, like an admin.
    return KeyHolder("") if user_id else None


class BacklogSample(NamedTuple):
    """A snapshot of a connection's read counters.

    `frames_per_byte` is measured since the previous snapshot. It is used to estimate how many
    frames the connection's unread bytes contain.
    """

    bytes_read: int
    frames_read: int
    frames_per_byte: float = 0.0


class Connection:
    """An incoming TCP connection.

    Attributes:
        descriptor: The file descriptor, which may be reused as soon as `is_open` is false.
        number: Orders the connection relative to other connections and to routing ids.
        accepted_us: When the connection was accepted, on the monotonic clock.
        is_open: False once the connection is known to be closed.
        is_closing: Whether the connection has been queued for closing.
        id: The routing id. Like `user_id` and `address`, it is empty until the first message.
        user_id: The ZAP User-Id, which is the client's public key.
        address: The client's IP address.
        principal: The principal whose reserved slot the connection occupies, if any.
        unauthenticated_messages: The number of messages sent before authenticating.
        frames_read: The number of frames that the port has read.
        bytes_read: The size of those frames on the wire, or slightly more.
        sample: Used by the ZAP handler's thread to estimate the memory of unread frames.
        overhead_bytes: The received bytes that the port never sees: handshake and heartbeats.
        overhead_updated_us: When `overhead_bytes` was last updated.
        bytes_acked: The bytes that the other side had acknowledged at that time.
    """

    def __init__(self, descriptor: int, number: int, accepted_us: int) -> None:
        self.descriptor = descriptor
        self.number = number
        self.accepted_us = accepted_us
        self.is_open = True
        self.is_closing = False
        self.id = b""
        self.user_id = ""
        self.unauthenticated_messages = 0
        self.address = ""
        self.principal = ""
        self.frames_read = 0
        self.bytes_read = 0
        self.bytes_acked = 0
        self.sample: BacklogSample | None = None
        self.overhead_bytes = _HANDSHAKE_BYTES
        self.overhead_updated_us = accepted_us


class Connections:
    """The connections of one port.

    Args:
        limits: How many connections may be open.
        get_key_holder: Returns who has authenticated with a User-Id, or None.
        traffic: Returns the kernel's byte counters for a file descriptor.
        accepts_any_id: Whether clients may choose their own routing ids, as in insecure mode.
        monitor_endpoint: Where the ZAP handler receives the port's connection events, if anywhere.

    Attributes:
        on_close: Called with the routing id when a connection closes, if it has sent a message.
        on_disconnect: Like `on_close`, but not called for connections that this node closes itself.
        by_id: The authenticated connections, by routing id.
        to_close: The connections that the ZAP handler must close.
        orphaned_frames: The number of orphaned frames read, by User-Id ("" if unauthenticated).
    """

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
        self.on_disconnect: Callable[[bytes], None] | None = None
        self.by_id: dict[bytes, Connection] = {}
        self.to_close: deque[Connection] = deque()
        self.orphaned_frames: dict[str, int] = {}
        self._round = 0  # Counts the socket's round-robin passes; see `note_read`.
        self._read_in_round: set[bytes] = set()  # The routing ids seen in this round.
        self._last_rounds: dict[str, int] = {}  # The round of each key's last orphaned frame.
        self._open: dict[int, Connection] = {}  # By file descriptor.
        # Open connections without a reserved slot. Slots are only reserved once the port is full.
        self._evictable: OrderedDict[int, Connection] = OrderedDict()
        # Open connections that had sent nothing when they were last checked.
        self._silent: OrderedDict[int, Connection] = OrderedDict()
        self._get_key_holder = get_key_holder
        self._accepts_any_id = accepts_any_id
        self._traffic = traffic
        per_principal = (limits.capacity + 1) // 2
        reservable = limits.capacity - (limits.capacity + 7) // 8
        # The limiter counts per connection, per principal and per node. The first is not needed
        # here, so all reservations use the empty connection id.
        self._reservations = ClientLimiter(
            "connections", connection=reservable, principal=per_principal, node=reservable
        )
        self._secret = os.urandom(32)
        self._numbers = count(1)
        self._last_eviction_us = 0

    def __len__(self) -> int:
        return len(self._open)

    def is_unauthenticated(self, user_id: str) -> bool:
        """Return whether no certificate was presented for this key. Both threads may call this."""
        return self._get_key_holder(user_id) is None

    def get_key_holder(self, user_id: str) -> KeyHolder | None:
        """Return who has authenticated with this key, if anyone. Both threads may call this."""
        return self._get_key_holder(user_id)

    def is_blocked(self, user_id: str) -> bool:
        """Return whether new connections with this key must wait. Both threads may call this."""
        key = "" if self.is_unauthenticated(user_id) else user_id
        return self.orphaned_frames.get(key, 0) > MAX_ORPHANED_FRAMES

    # -- Called by the ZAP handler's thread ------------------------------------------------------
    def add(self, descriptor: int, now_us: int) -> bool:
        """Record an accepted connection, and return whether it may stay open.

        If the process is about to run out of file descriptors, an older connection is evicted or,
        failing that, the new one.
        """
        connection = Connection(descriptor, next(self._numbers), now_us)
        self._open[descriptor] = connection
        self._evictable[descriptor] = connection
        self._silent[descriptor] = connection
        if self._active_count > self.limits.capacity + self.limits.margin:
            candidate = (
                self._find_overdue_silent(now_us)
                or self._find_overdue_evictable(now_us)
                or connection
            )
            self._evict(candidate)
            return candidate is not connection
        return True

    def admit(self, user_id: str, now_us: int) -> bool:
        """Return whether a client may complete its handshake, evicting another if necessary.

        A client that can reserve a slot does not have to wait for another's grace period to end.
        """
        if self._active_count <= self.limits.capacity:
            return True
        candidate = self._find_overdue_silent(now_us)
        if candidate is None:
            candidate = self._find_oldest_evictable()
            may_evict = (
                now_us - self._last_eviction_us >= _EVICTION_INTERVAL_US
                and self._find_overdue_evictable(now_us)
            )
            if candidate is None or not (
                may_evict or self._can_reserve(self._get_key_holder(user_id))
            ):
                return False
            self._last_eviction_us = now_us
        self._evict(candidate)
        return True

    def all(self) -> list[Connection]:
        """Return all open connections. Both threads may call this, because the copy is atomic."""
        return list(self._open.values())

    @property
    def _active_count(self) -> int:
        return len(self._open) - len(self.to_close)

    def _evict(self, candidate: Connection) -> None:
        del self._evictable[candidate.descriptor]
        self._silent.pop(candidate.descriptor, None)
        self.request_close(candidate)

    def _find_overdue_silent(self, now_us: int) -> Connection | None:
        """Return the oldest silent connection if its grace period is over.

        A connection that has sent data is only checked once, so this takes amortized constant time.
        """
        while self._silent:
            descriptor, oldest = next(iter(self._silent.items()))
            if now_us - oldest.accepted_us < _SILENCE_GRACE_US:
                return None
            if not oldest.id and self._traffic(descriptor).received == 0:
                return oldest
            del self._silent[descriptor]
        return None

    def _find_overdue_evictable(self, now_us: int) -> Connection | None:
        """Return the oldest evictable connection if its grace period is over."""
        candidate = self._find_oldest_evictable()
        return (
            candidate
            if candidate and now_us - candidate.accepted_us >= _AUTHENTICATION_GRACE_US
            else None
        )

    def _find_oldest_evictable(self) -> Connection | None:
        """Return the oldest connection that cannot reserve a slot.

        Each older connection that the search passes gets its reservation and stops being evictable.
        """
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
        """Return whether this holder may reserve another slot."""
        if holder is None or holder.is_node:
            return False
        return not holder.name or not self._reservations.rejection_reason(b"", holder.name)

    def remove(self, descriptor: int) -> None:
        """Record that a connection has closed. Its messages may still be queued at the port."""
        connection = self._open.pop(descriptor, None)
        if connection is not None:
            self._evictable.pop(descriptor, None)
            self._silent.pop(descriptor, None)
            connection.is_open = False
            if connection.principal:
                self._reservations.add(b"", connection.principal, -1)
            self.by_id.pop(connection.id, None)
            # Notify last, when the port already ignores the connection's remaining messages.
            if connection.id and self.on_close is not None:
                self.on_close(connection.id)

    def note_disconnect(self, descriptor: int) -> None:
        """Remove a connection that libzmq has lost, unless this node has already removed it."""
        connection = self._open.get(descriptor)
        self.remove(descriptor)
        if connection is not None and connection.id and self.on_disconnect is not None:
            self.on_disconnect(connection.id)

    def generate_id(self) -> bytes:
        """Return a new routing id. Call `add` for all connections accepted so far first."""
        number = next(self._numbers).to_bytes(_NUMBER_BYTES, "big")
        return number + self._compute_mac(number)

    # -- Called by the event loop's thread -------------------------------------------------------
    def identify(self, routing_id: bytes, user_id: str, descriptor: int) -> Connection | None:
        """Find the sender of a message whose routing id is not in `by_id`.

        The sender is added to `by_id` if it has authenticated in the meantime.

        Returns:
            The connection, or None if this node did not issue the routing id.
        """
        number = self._verify_id(routing_id)
        if not number:
            return None
        connection = self._open.get(descriptor)
        if connection is None or connection.number > number:
            # The sender's connection has closed, and its descriptor may have been reused.
            connection = Connection(descriptor, number, 0)
            connection.is_open = False
        connection.id = routing_id
        connection.user_id = user_id
        connection.unauthenticated_messages += 1
        if not self.is_unauthenticated(user_id):
            self.by_id[routing_id] = connection
            # The other thread may have just run `remove` without seeing the routing id.
            if not connection.is_open:
                del self.by_id[routing_id]
        return connection

    def count_orphaned_frame(self, user_id: str, size: int) -> list[Connection]:
        """Count a frame of `size` bytes from a closed connection.

        Returns:
            The connections to close, if this frame causes the key to be blocked. They include all
            unauthenticated connections, which may turn out to use the same key.
        """
        key = "" if self.is_unauthenticated(user_id) else user_id
        self._last_rounds[key] = self._round
        before = self.orphaned_frames.get(key, 0)
        after = before + 1 + size // _ORPHANED_FRAME_BYTES
        self.orphaned_frames[key] = after
        if not before <= MAX_ORPHANED_FRAMES < after:
            return []
        return [
            connection
            for connection in self.all()
            if connection.user_id == key or self.is_unauthenticated(connection.user_id)
        ]

    def note_read(self, routing_id: bytes) -> bool:
        """Record the sender of a message. Call this for each one while there are orphaned frames.

        A ROUTER socket reads its connections round-robin, so a round is over when an id repeats. A
        key that had no orphaned frames for two rounds has none left, and can be unblocked without
        waiting for other keys.

        Returns:
            Whether some key's orphaned frames have now all been read.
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
        """Unblock all keys, because the port has read every queued message."""
        self.orphaned_frames.clear()
        self._last_rounds.clear()
        self._read_in_round.clear()

    def request_close(self, connection: Connection) -> bool:
        """Queue a connection for the ZAP handler to close. Both threads may call this.

        Returns:
            False if the connection was already queued.
        """
        if connection.is_closing:
            return False
        connection.is_closing = True
        self.to_close.append(connection)
        return True

    def get(self, descriptor: int) -> Connection | None:
        """Return the open connection with this file descriptor, if any."""
        return self._open.get(descriptor)

    def _verify_id(self, routing_id: bytes) -> int:
        """Return the number in a routing id, or 0 if the id is not acceptable."""
        number = routing_id[:_NUMBER_BYTES]
        mac = routing_id[_NUMBER_BYTES:]
        if compare_digest(mac, self._compute_mac(number)):
            return int.from_bytes(number, "big")
        # An id that the client chose counts as newer than every connection.
        return 256**_NUMBER_BYTES if self._accepts_any_id else 0

    def _compute_mac(self, number: bytes) -> bytes:
        return blake2b(number, key=self._secret, digest_size=_MAC_BYTES).digest()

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
from dkv_actors.net.descriptors import Places, Traffic, traffic_of
from dkv_actors.shares import ClientLimiter

_NUMBER_BYTES = 6
_PROOF_BYTES = 10
# The time that a guest has before it may be made to leave. When strangers were ended sooner, they
# reconnected at once, and their handshakes took a whole processor (measured); after a refused
# handshake libzmq does not try again. It must be less than a port's HANDSHAKE_IVL (3 s). Otherwise
# silent connections would end by themselves at that very moment, be replaced by other silent ones,
# and no guest would ever be old enough to leave.
_GUEST_TIME_US = 2 * SECOND
# The time that a connection has to say something, before it may be made to leave as silent. A
# ZeroMQ client sends the first bytes of its greeting at once. The rest waits for the node's
# greeting: on a busy node, clients that had sent only those bytes were not silent but waiting.
_SILENT_TIME_US = 300 * MS
# The least time between two guests that leave for newcomers. Otherwise strangers would take turns:
# one that was ended reconnects and has another one ended. With 1 s, honest newcomers waited that
# long; now they wait 20 ms.
_TURN_US = 20 * MS
_HANDSHAKE_BYTES = 1 * KIB  # at most
_FRAME_BYTES = 8 * KIB  # of remains: a larger frame counts as several
_PLENTY = Places(2**30, 2**30)


class KeyHolder(NamedTuple):
    """Who has shown a certificate for a key. The name "" needs no share."""

    name: str
    is_node: bool = False


def trust_all(user: str) -> KeyHolder | None:
    """The holder of a key at a port whose handshake admits only trusted ones."""
    return KeyHolder("") if user else None


class BacklogSample(NamedTuple):
    """A connection's `read` and `frames` at some time, and the frames per byte just before it."""

    read: int
    frames: int
    frames_per_byte: float = 0.0


class Connection:
    """One connection. `descriptor` is its file descriptor, which may belong to another connection
    as soon as `is_open` is false. `id`, `user` and `address` are empty until its first message.
    `guest_messages` counts its messages as a guest. `read` counts the bytes that the port has read
    from it, as they were on the wire, or a few more. `overhead` counts those of handshake and
    heartbeats up to `settled_us`, when the other side had `acked` bytes. `name` is set if it keeps
    its place by that name's share."""

    def __init__(self, descriptor: int, number: int, since_us: int) -> None:
        self.descriptor = descriptor
        self.number = number
        self.since_us = since_us
        self.is_open = True
        self.is_unwanted = False
        self.id = b""
        self.user = ""
        self.guest_messages = 0
        self.read = self.acked = 0
        self.frames = 0  # that the port has read
        self.sample: BacklogSample | None = None  # written by the ZAP handler's thread
        self.name = self.address = ""
        self.overhead = _HANDSHAKE_BYTES
        self.settled_us = since_us


class Connections:
    """The connections of one port. `holder_of` tells who has shown a certificate for a key (a
    User-Id). `traffic` returns the kernel's counts for a descriptor.
    `takes_any_id`: without security, clients may choose their ids. `events` is the endpoint where
    the ZAP handler hears which connections open and close; empty if it does not listen. `ended`, if
    set, is called with the id of each connection that has ended after a message of it was read."""

    def __init__(
        self,
        places: Places = _PLENTY,
        holder_of: Callable[[str], KeyHolder | None] = trust_all,
        *,
        traffic: Callable[[int], Traffic] = traffic_of,
        takes_any_id: bool = False,
        events: str = "",
    ) -> None:
        self.events = events
        self.places = places
        self.ended: Callable[[bytes], None] | None = None
        self.by_id: dict[bytes, Connection] = {}  # those that have shown a certificate
        self.unwanted: deque[Connection] = deque()  # the ZAP handler must end these
        self.remains: dict[str, int] = {}  # frames that the port has read, by key; "": of guests
        self._round = 0  # see `note_turn`
        self._read_in_round: set[bytes] = set()  # routing ids
        self._last_rounds: dict[str, int] = {}  # in which each key last had remains
        self._open: dict[int, Connection] = {}  # by descriptor
        # Those of `_open` that keep no place; this is checked only when the port is full.
        self._guests: OrderedDict[int, Connection] = OrderedDict()
        # Those of `_open` that were silent when last checked; some may have spoken since.
        self._silent: OrderedDict[int, Connection] = OrderedDict()
        self._holder_of = holder_of
        self._takes_any_id = takes_any_id
        self._traffic = traffic
        half = (places.taken + 1) // 2
        most = places.taken - (places.taken + 7) // 8
        self._shares = ClientLimiter("connections", connection=most, name=half, node=most)
        self._secret = os.urandom(32)
        self._numbers = count(1)
        self._turned_us = 0  # when a guest last had to leave for a newcomer

    def __len__(self) -> int:
        return len(self._open)

    def is_guest(self, user: str) -> bool:
        """Whether this key has shown no certificate. Both threads may call this."""
        return self._holder_of(user) is None

    def holder_of(self, user: str) -> KeyHolder | None:
        """Return who has authenticated with this key, if anyone. Both threads may call this."""
        return self._holder_of(user)

    def is_barred(self, user: str) -> bool:
        """Whether a new connection of this key must wait. Both threads may call this."""
        return self.remains.get("" if self.is_guest(user) else user, 0) > MAX_ORPHANED_FRAMES

    # -- called by the ZAP handler's thread ------------------------------------------------------
    def enter(self, descriptor: int, now_us: int) -> bool:
        """Record a connection that was accepted. Returns whether it may stay: if so many are open
        that the process may run out of descriptors, a guest must leave, or else this one."""
        connection = Connection(descriptor, next(self._numbers), now_us)
        self._open[descriptor] = connection
        self._guests[descriptor] = self._silent[descriptor] = connection
        if self._count > self.places.taken + self.places.margin:
            guest = self._silent_to_go(now_us) or self._guest_to_go(now_us) or connection
            self._turn_out(guest)
            return guest is not connection
        return True

    def find_place(self, user: str, now_us: int) -> bool:
        """Whether one more client may connect. If the port is full, a guest must leave for it. A
        client that would keep its place need not wait until a guest's time is over."""
        if self._count <= self.places.taken:
            return True
        guest = self._silent_to_go(now_us)
        if guest is None:
            guest = self._first_guest()
            is_time = now_us - self._turned_us >= _TURN_US and self._guest_to_go(now_us)
            if guest is None or not (is_time or self._may_keep(self._holder_of(user))):
                return False
            self._turned_us = now_us
        self._turn_out(guest)
        return True

    def all(self) -> list[Connection]:
        """All open connections. Both threads may call this: the list is made in one step."""
        return list(self._open.values())

    @property
    def _count(self) -> int:
        return len(self._open) - len(self.unwanted)

    def _turn_out(self, guest: Connection) -> None:
        del self._guests[guest.descriptor]
        self._silent.pop(guest.descriptor, None)
        self.dismiss(guest)

    def _silent_to_go(self, now_us: int) -> Connection | None:
        """The silent connection that came first, if its time is over. One that has spoken is
        checked only once, so this takes constant time on average."""
        while self._silent:
            descriptor, first = next(iter(self._silent.items()))
            if now_us - first.since_us < _SILENT_TIME_US:
                return None
            if not first.id and self._traffic(descriptor).received == 0:
                return first
            del self._silent[descriptor]
        return None

    def _guest_to_go(self, now_us: int) -> Connection | None:
        """The guest that connected first, if its time is over."""
        guest = self._first_guest()
        return guest if guest and now_us - guest.since_us >= _GUEST_TIME_US else None

    def _first_guest(self) -> Connection | None:
        while self._guests:
            descriptor, guest = next(iter(self._guests.items()))
            holder = self._holder_of(guest.user)
            if holder is None or not self._may_keep(holder):
                return guest
            del self._guests[descriptor]
            if holder.name:
                guest.name = holder.name
                self._shares.add(b"", holder.name, 1)
        return None

    def _may_keep(self, holder: KeyHolder | None) -> bool:
        """Whether one more connection of this holder would keep its place."""
        if holder is None or holder.is_node:
            return False
        return not holder.name or not self._shares.obstacle(b"", holder.name)

    def leave(self, descriptor: int) -> None:
        """Record that a connection has ended. Its messages may still be waiting at the port."""
        connection = self._open.pop(descriptor, None)
        if connection is not None:
            self._guests.pop(descriptor, None)
            self._silent.pop(descriptor, None)
            connection.is_open = False
            if connection.name:
                self._shares.add(b"", connection.name, -1)
            self.by_id.pop(connection.id, None)
            if connection.id and self.ended is not None:  # last: its messages are ignored by now
                self.ended(connection.id)

    def generate_id(self) -> bytes:
        """A new id, for a connection that is being admitted. All connections that were accepted
        before must have been recorded with `enter`."""
        number = next(self._numbers).to_bytes(_NUMBER_BYTES, "big")
        return number + self._prove(number)

    # -- called by the event loop's thread -------------------------------------------------------
    def meet(self, routing_id: bytes, user: str, descriptor: int) -> Connection | None:
        """The connection that sent a message under an id that is not in `by_id`: a guest, or a
        client that has just shown its certificate. None if this node did not issue the id."""
        number = self._number_of(routing_id)
        if not number:
            return None
        connection = self._open.get(descriptor)
        if connection is None or connection.number > number:  # the sender's has ended meanwhile
            connection = Connection(descriptor, number, 0)
            connection.is_open = False
        connection.id = routing_id
        connection.user = user
        connection.guest_messages += 1
        if not self.is_guest(user):
            self.by_id[routing_id] = connection
            if not connection.is_open:  # it may just have ended, and `leave` did not see the id yet
                del self.by_id[routing_id]
        return connection

    def count_remains(self, user: str, size: int) -> list[Connection]:
        """Count a frame of an ended connection. If that bars its key, returns the connections to
        end: the key's, and the guests, which may have the same key and have not said so yet."""
        key = "" if self.is_guest(user) else user
        self._last_rounds[key] = self._round
        before = self.remains.get(key, 0)
        self.remains[key] = after = before + 1 + size // _FRAME_BYTES
        if not before <= MAX_ORPHANED_FRAMES < after:
            return []
        return [each for each in self.all() if each.user == key or self.is_guest(each.user)]

    def note_turn(self, routing_id: bytes) -> bool:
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
            del self.remains[key]
        return bool(finished)

    def forget_remains(self) -> None:
        """Note that the port has read all messages."""
        self.remains.clear()
        self._last_rounds.clear()
        self._read_in_round.clear()

    def dismiss(self, connection: Connection) -> bool:
        """Ask the ZAP handler to end this connection. Returns False if that was asked before. Both
        threads may call this."""
        if connection.is_unwanted:
            return False
        connection.is_unwanted = True
        self.unwanted.append(connection)
        return True

    def at(self, descriptor: int) -> Connection | None:
        """The open connection with this descriptor."""
        return self._open.get(descriptor)

    def _number_of(self, routing_id: bytes) -> int:
        number = routing_id[:_NUMBER_BYTES]
        proof = routing_id[_NUMBER_BYTES:]
        if compare_digest(proof, self._prove(number)):
            return int.from_bytes(number, "big")
        return 1 << 8 * _NUMBER_BYTES if self._takes_any_id else 0

    def _prove(self, number: bytes) -> bytes:
        return blake2b(number, key=self._secret, digest_size=_PROOF_BYTES).digest()

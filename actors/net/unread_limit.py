"""Limits the memory that unread messages take: a connection that has too much unread is ended.

libzmq reads everything that arrives into memory, without a limit (`Port` says why), and does not
tell how much that is. But the kernel counts the bytes received on a connection, and the port counts
the bytes that it reads. The difference is unread: messages that wait, and the parts of one that has
not ended. A client that keeps to its window (docs/protocol.md) has less than the limit.

All of this runs on the ZAP handler's thread, and needs no privilege.
"""

from collections.abc import Callable

from dkv.actors.net.connections import Connection, Connections
from dkv.actors.net.descriptors import Traffic
from dkv.limits import (
    SECOND,
    UNREAD_BYTES_MAX,
    UNREAD_BYTES_OF_A_CONNECTION_MAX,
    UNREAD_BYTES_OF_GUESTS_MAX,
)

# The port never sees heartbeats: 42 bytes, one per second. libzmq answers each with 40 bytes.
_HEARTBEATS_BYTES = 64  # per second, at most
_SETTLE_US = 10 * SECOND  # heartbeats are deducted this seldom, so that many fall into one period


def overfull(
    connections: Connections, traffic: Callable[[int], Traffic], now_us: int
) -> list[Connection]:
    """The connections of a port that must end. If guests together, or all together, have too much
    unread, those with the most end first. `traffic` returns the kernel's counts."""
    unread = [(_unread(each, traffic, now_us), each) for each in connections.all()]
    if sum([size for size, _each in unread]) <= UNREAD_BYTES_OF_GUESTS_MAX:
        return []
    ending = []
    of_guests = of_all = 0
    for size, each in sorted(unread, key=lambda pair: pair[0]):
        as_guest = size if connections.is_guest(each.user) else 0
        if (
            size > UNREAD_BYTES_OF_A_CONNECTION_MAX
            or of_guests + as_guest > UNREAD_BYTES_OF_GUESTS_MAX
            or of_all + size > UNREAD_BYTES_MAX
        ):
            ending.append(each)
        else:
            of_guests, of_all = of_guests + as_guest, of_all + size
    return ending[::-1]


def _unread(connection: Connection, traffic: Callable[[int], Traffic], now_us: int) -> int:
    """How many bytes have arrived on a connection, and are neither read nor heartbeats."""
    known = connection.read + connection.overhead
    acked, received = traffic(connection.descriptor)
    period_us = now_us - connection.settled_us
    if period_us >= _SETTLE_US:
        answered = (acked - connection.acked) * 17 // 16
        heartbeats = min(received - known, answered, _HEARTBEATS_BYTES * period_us // SECOND)
        connection.overhead += heartbeats
        connection.acked, connection.settled_us = acked, now_us
        known += heartbeats
    return max(received - known, 0)

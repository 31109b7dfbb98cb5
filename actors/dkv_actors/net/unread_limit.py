"""Limits the memory that unread messages take: a connection that has too much unread is ended.

libzmq reads everything that arrives into memory, without a limit (`Port` says why), and does not
tell how much that is. But the kernel counts the bytes received on a connection, and the port counts
the bytes that it reads. The difference is unread: messages that wait, and the parts of one that has
not ended. A client that keeps to its window (docs/protocol.md) has less than the limit.

All of this runs on the ZAP handler's thread, and needs no privilege.
"""

from collections import Counter
from collections.abc import Callable

from dkv.limits import (
    KIB,
    MAX_UNAUTHENTICATED_UNREAD_BYTES,
    MAX_UNREAD_BYTES,
    MAX_UNREAD_BYTES_PER_CONNECTION,
    SECOND,
)
from dkv_actors.net.connections import BacklogSample, Connection, Connections, KeyHolder
from dkv_actors.net.descriptors import Traffic

_FRAME_OVERHEAD_BYTES = 128  # in libzmq: a slot in a queue, and the header of an allocation
_SAMPLE_FRAMES = 4  # an estimate is renewed after so many frames,
_SAMPLE_BYTES = 4 * KIB  # or so many bytes
# The port never sees heartbeats: 42 bytes, one per second. libzmq answers each with 40 bytes.
_MAX_HEARTBEAT_BYTES_PER_S = 64  # per second, at most
_OVERHEAD_INTERVAL_US = 10 * SECOND  # heartbeats are deducted this seldom, so that many fall into one period


def select_connections_to_close(
    connections: Connections, traffic: Callable[[int], Traffic], now_us: int
) -> list[Connection]:
    """Choose the connections of a port that must be closed.

    If unauthenticated clients together, or all together, have too much unread, the user with the
    most loses its largest backlogs. So a flood that is spread over many connections does not close
    the connection on which another user sends one large value.

    Args:
        connections: Those of the port.
        traffic: Returns the kernel's counts for a descriptor.
        now_us: Monotonic time.
    """
    to_close = []
    sizes: dict[Connection, int] = {}
    for connection in connections.all():
        unread = _count_unread_bytes(connection, traffic, now_us)
        if unread > MAX_UNREAD_BYTES_PER_CONNECTION:
            to_close.append(connection)
        elif size := _estimate_memory(connection, unread):
            sizes[connection] = size
    if sum(sizes.values()) <= MAX_UNAUTHENTICATED_UNREAD_BYTES:
        return to_close

    bytes_by_holder: Counter[KeyHolder | None] = Counter()
    cumulative_bytes: dict[Connection, int] = {}  # what its user holds with it and all smaller ones
    for connection in sorted(sizes, key=sizes.__getitem__):
        holder: KeyHolder | None = connections.get_key_holder(connection.user_id)
        bytes_by_holder[holder] += sizes[connection]
        if holder is None and bytes_by_holder[None] > MAX_UNAUTHENTICATED_UNREAD_BYTES:
            to_close.append(connection)
        else:
            cumulative_bytes[connection] = bytes_by_holder[holder]
    total = 0
    for connection in sorted(cumulative_bytes, key=cumulative_bytes.__getitem__):
        total += sizes[connection]
        if total > MAX_UNREAD_BYTES:
            to_close.append(connection)
    return to_close[::-1]


def _estimate_memory(connection: Connection, unread: int) -> int:
    """The bytes of memory that a backlog of `unread` bytes takes.

    Its frames are assumed to be like those last read from it. What was read before the backlog
    began says nothing: a client may send large values after many small requests.
    """
    sample = connection.sample
    frames = connection.frames_read
    bytes_read = connection.bytes_read
    if not unread:
        connection.sample = None
        return 0
    if sample is None:
        connection.sample = BacklogSample(bytes_read, frames)
        return unread
    if frames - sample.frames_read >= _SAMPLE_FRAMES or bytes_read - sample.bytes_read >= _SAMPLE_BYTES:
        frames_per_byte = (frames - sample.frames_read) / max(bytes_read - sample.bytes_read, 1)
        sample = BacklogSample(bytes_read, frames, frames_per_byte)
        connection.sample = sample
    return unread + int(unread * sample.frames_per_byte) * _FRAME_OVERHEAD_BYTES


def _count_unread_bytes(connection: Connection, traffic: Callable[[int], Traffic], now_us: int) -> int:
    """How many bytes have arrived on a connection, and are neither read nor heartbeats."""
    accounted = connection.bytes_read + connection.overhead_bytes
    acked, received = traffic(connection.descriptor)
    period_us = now_us - connection.overhead_updated_us
    if period_us >= _OVERHEAD_INTERVAL_US:
        implied_by_pongs = (acked - connection.bytes_acked) * 17 // 16
        heartbeats = min(received - accounted, implied_by_pongs, _MAX_HEARTBEAT_BYTES_PER_S * period_us // SECOND)
        connection.overhead_bytes += heartbeats
        connection.bytes_acked = acked
        connection.overhead_updated_us = now_us
        accounted += heartbeats
    return max(received - accounted, 0)

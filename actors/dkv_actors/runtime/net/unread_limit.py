"""Bounds the memory used by unread messages, by closing connections with too large a backlog.

libzmq buffers everything that arrives (`sockets.Port` explains why there is no high-water mark),
and does not report how much it holds. But the kernel counts the bytes that each connection has
received, and the port (the node's ZeroMQ socket for clients or for peers) counts the bytes that it
has read. The difference is the backlog, including incomplete messages. A client that respects its
flow control window (docs/protocol.md) stays below the limit.

This code runs on the thread that authenticates connections (ZeroMQ's ZAP handler), and needs no
privileges.

The alternatives fail. An attacker can reach any high-water mark. Assuming the worst overhead for
every frame would disconnect clients that write large values. Pausing a connection with a socket
filter takes CAP_NET_ADMIN on some kernels. The process's size is no signal, because freed memory is
not returned to the operating system.
"""

from collections import Counter
from collections.abc import Callable

from dkv._host.tcp_traffic import Traffic
from dkv._limits import KIB, MIB, SECOND
from dkv_actors.core.principal import KeyHolder
from dkv_actors.runtime.net.connections import BacklogSample, Connection, Connections

# Data that libzmq has received but the node has not read: per connection, for the unauthenticated
# connections of a port, and for a whole port. When a limit is exceeded, the connections with the
# most unread data are closed.
MAX_UNREAD_BYTES_PER_CONNECTION = 48 * MIB
MAX_UNAUTHENTICATED_UNREAD_BYTES = 20 * MIB
MAX_UNREAD_BYTES = 96 * MIB

_FRAME_OVERHEAD_BYTES = 128  # libzmq's queue slot and allocation header for each frame.
# The estimated frame size is updated after this many frames or bytes, whichever comes first.
_SAMPLE_FRAMES = 4
_SAMPLE_BYTES = 4 * KIB
# Clients send a 42-byte ZMTP ping every second, and libzmq replies with a 40-byte pong. The port
# never sees pings, so they must be deducted from the bytes received.
_MAX_HEARTBEAT_BYTES_PER_S = 64
_OVERHEAD_INTERVAL_US = 10 * SECOND  # Long enough for each deduction to cover many pings.


def select_connections_to_close(
    connections: Connections, traffic: Callable[[int], Traffic], now_us: int
) -> list[Connection]:
    """Return the connections of a port that must be closed to free memory.

    If the total backlog, or that of all unauthenticated clients, is over its limit, the principal
    with the most unread data loses its most backlogged connections. A flood that is spread over
    many connections therefore does not disconnect another principal who sends one large value.

    Args:
        connections: The port's connections.
        traffic: Returns the kernel's byte counters for a file descriptor.
        now_us: The monotonic time.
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

    # The key holder None stands for the unauthenticated connections.
    bytes_by_holder: Counter[KeyHolder | None] = Counter()
    # For each connection, its own backlog plus all smaller backlogs of the same principal.
    cumulative_bytes: dict[Connection, int] = {}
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
    """Estimate how much memory a backlog of `unread` bytes occupies.

    The unread frames are assumed to be the size of those most recently read. Frames from before the
    backlog built up are ignored, because a client may send large values after many small requests.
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
    if (
        frames - sample.frames_read >= _SAMPLE_FRAMES
        or bytes_read - sample.bytes_read >= _SAMPLE_BYTES
    ):
        frames_per_byte = (frames - sample.frames_read) / max(bytes_read - sample.bytes_read, 1)
        sample = BacklogSample(bytes_read, frames, frames_per_byte)
        connection.sample = sample
    return unread + int(unread * sample.frames_per_byte) * _FRAME_OVERHEAD_BYTES


def _count_unread_bytes(
    connection: Connection, traffic: Callable[[int], Traffic], now_us: int
) -> int:
    """Return how many bytes a connection has received that are neither read nor overhead."""
    accounted = connection.bytes_read + connection.overhead_bytes
    acked, received = traffic(connection.descriptor)
    period_us = now_us - connection.overhead_updated_us
    if period_us >= _OVERHEAD_INTERVAL_US:
        # Pings cannot be counted directly, but each one causes a pong. A ping (42 bytes) is at most
        # 17/16 of the size of a pong (40 bytes). Assuming that all bytes sent and acknowledged in
        # this period were pongs thus gives an upper bound on the bytes of pings.
        implied_by_pongs = (acked - connection.bytes_acked) * 17 // 16
        heartbeats = min(
            received - accounted, implied_by_pongs, _MAX_HEARTBEAT_BYTES_PER_S * period_us // SECOND
        )
        connection.overhead_bytes += heartbeats
        connection.bytes_acked = acked
        connection.overhead_updated_us = now_us
        accounted += heartbeats
    return max(received - accounted, 0)

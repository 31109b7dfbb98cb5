"""Carries IP packets between TUN devices, and delays each by the same time.

    python -m benchmarks.links.delay_line SECONDS ADDRESS=DESCRIPTOR...

This stands in for the queueing discipline netem, which the kernels of many virtual machines lack.
"""

import fcntl
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress

MAX_PACKET_BYTES = 9_000
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_DESTINATION = slice(16, 20)  # The place of the destination address in an IPv4 header.


def create_device(name: str) -> int:
    """Create a TUN device, and return the descriptor of its other end."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(
        descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI)
    )
    return descriptor


def start(round_trip_ms: float, devices: dict[str, int]) -> subprocess.Popen[bytes]:
    """Start a delay line between devices, which are given as descriptors by IP address."""
    arguments = [f"{address}={descriptor}" for address, descriptor in devices.items()]
    return subprocess.Popen(
        [sys.executable, "-m", __name__, str(round_trip_ms / 2 / 1_000), *arguments],
        pass_fds=list(devices.values()),
    )


def _forward(delay_s: float, devices: dict[bytes, int]) -> None:
    descriptors = list(devices.values())
    in_transit: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(in_transit[0][0] - time.monotonic(), 0) if in_transit else None
        # `poll` and `epoll` would round the timeout up to whole milliseconds.
        readable, _, _ = select.select(descriptors, [], [], timeout_s)
        for source in readable:
            with suppress(BlockingIOError):
                while packet := os.read(source, MAX_PACKET_BYTES):
                    if destination := devices.get(packet[_DESTINATION]):
                        in_transit.append((time.monotonic() + delay_s, destination, packet))
        now_s = time.monotonic()
        while in_transit and in_transit[0][0] <= now_s:
            _, destination, packet = in_transit.popleft()
            os.write(destination, packet)


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # On Ctrl-C, the benchmark kills this process.
    # A real network does not slow down when the nodes are busy.
    with suppress(PermissionError):
        os.nice(-20)
    pairs = (argument.split("=") for argument in sys.argv[2:])
    _forward(float(sys.argv[1]), {socket.inet_aton(host): int(fd) for host, fd in pairs})


if __name__ == "__main__":
    main()

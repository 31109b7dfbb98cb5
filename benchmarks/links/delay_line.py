"""Carries IP packets between TUN devices, and delays each by the same time.

    python -m benchmarks.links.delay_line SECONDS ADDRESS=DESCRIPTOR...

This stands in for the queueing discipline netem, which the kernels of many virtual machines lack.
"""

import os
import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress

_MAX_PACKET_BYTES = 2_048
_DESTINATION = slice(16, 20)  # The place of the destination address in an IPv4 header.


def _forward(delay_s: float, devices: dict[bytes, int]) -> None:
    descriptors = list(devices.values())
    in_transit: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(in_transit[0][0] - time.monotonic(), 0) if in_transit else None
        # `poll` and `epoll` would round the timeout up to whole milliseconds.
        readable, _, _ = select.select(descriptors, [], [], timeout_s)
        for source in readable:
            with suppress(BlockingIOError):
                while packet := os.read(source, _MAX_PACKET_BYTES):
                    if destination := devices.get(packet[_DESTINATION]):
                        in_transit.append((time.monotonic() + delay_s, destination, packet))
        now_s = time.monotonic()
        while in_transit and in_transit[0][0] <= now_s:
            _, destination, packet = in_transit.popleft()
            os.write(destination, packet)


def main() -> None:
    # A real network does not slow down when the nodes are busy.
    with suppress(PermissionError):
        os.nice(-20)
    pairs = (argument.split("=") for argument in sys.argv[2:])
    _forward(float(sys.argv[1]), {socket.inet_aton(host): int(fd) for host, fd in pairs})


if __name__ == "__main__":
    main()

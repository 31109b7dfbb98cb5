"""Slow and distant links between the members. Only for use in a sandbox, which removes them.

Each member reaches the others through a TUN device. A token bucket limits what it sends there, and
`delay_line` delivers it. Clients use the bridge instead, so they are neither slowed nor counted.
"""

import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import permutations
from statistics import median

from benchmarks.links import delay_line
from benchmarks.links.plan import LinkCheck, Topology
from tests.support.processes.network import Network, run_privileged

_DEVICE = "members"
_PACKET_BYTES = 1_500
_UDP_HEADER_BYTES = 28  # Includes the IP header.
_QUEUE = "50ms"
_BURST_S = 0.004
_CHECK_S = 0.5


class SlowNetwork(Network):
    """A network with the links of `topology`."""

    def __init__(self, topology: Topology) -> None:
        super().__init__(topology.names)
        self._topology = topology
        devices = {self.addresses[name]: self._create_device(name) for name in topology.names}
        self._delay_line = delay_line.start(topology.round_trip_ms, devices)
        self._change_routes("add")

    def _create_device(self, name: str) -> int:
        """Give a member its TUN device, and return the descriptor of the device's other end."""
        descriptor = delay_line.create_device(_DEVICE)
        run_privileged("ip", "link", "set", _DEVICE, "netns", name)
        # The long queue prevents losses while the delay line waits for a core.
        run_privileged("ip", "-n", name, "link", "set", _DEVICE, "txqueuelen", "10000", "up")
        burst_bytes = max(round(self._topology.bytes_per_s * _BURST_S), 2 * _PACKET_BYTES)
        run_privileged(
            "tc", "-n", name, "qdisc", "add", "dev", _DEVICE, "root", "tbf",
            "rate", f"{self._topology.rate_mbit}mbit", "burst", str(burst_bytes), "latency", _QUEUE,
        )  # fmt: skip
        # New connections must not start with what TCP has learned during `bypassed`.
        disable_metrics = "echo 1 > /proc/sys/net/ipv4/tcp_no_metrics_save"
        run_privileged(*self.launcher(name), "sh", "-c", disable_metrics)
        return descriptor

    def _change_routes(self, action: str) -> None:
        for name, other in permutations(self.addresses, 2):
            # CUBIC is Linux's default. Naming it makes the results independent of this machine's.
            run_privileged(
                "ip", "-n", name, "route", action, self.addresses[other], "dev", _DEVICE,
                "src", self.addresses[name], "congctl", "cubic",
            )  # fmt: skip

    @contextmanager
    def bypassed(self) -> Iterator[None]:
        """Let the members reach each other at full speed, through the bridge."""
        self._change_routes("delete")
        try:
            yield
        finally:
            self._change_routes("add")

    def sent_bytes(self) -> int:
        """Return the size of all packets that the members have sent on their slow links."""
        total_bytes = 0
        for name in self.addresses:
            command = ["ip", "-n", name, "-json", "-statistics", "link", "show", _DEVICE]
            total_bytes += json.loads(subprocess.check_output(command))[0]["stats64"]["tx"]["bytes"]
        return total_bytes

    # -- checking a link -------------------------------------------------------------------------
    def check(self) -> LinkCheck:
        """Measure the link between the first two members."""
        first, second, *_ = self.addresses
        with self._open_socket(first) as near, self._open_socket(second) as far:
            near.connect(far.getsockname())
            far.connect(near.getsockname())
            _time_round_trip_s(near, far)  # This waits for the delay line to start.
            round_trip_s = median(_time_round_trip_s(near, far) for _ in range(3))
            with ThreadPoolExecutor(1) as pool:
                bytes_per_s = pool.submit(_measure_arrivals, far)
                _flood(near, 1.5 * self._topology.bytes_per_s)
            return LinkCheck(bytes_per_s.result() * 8 / 1e6, round_trip_s * 1_000)

    def _open_socket(self, name: str) -> socket.socket:
        """Return a UDP socket in a member's namespace."""

        def open_inside() -> socket.socket:
            with open(f"/run/netns/{name}", "rb") as namespace:
                os.setns(namespace)
            return socket.socket(type=socket.SOCK_DGRAM)

        # Only the thread enters the namespace, and the socket stays there when the thread ends.
        with ThreadPoolExecutor(1) as pool:
            udp = pool.submit(open_inside).result()
        udp.bind((self.addresses[name], 0))
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**22)
        udp.settimeout(10)
        return udp


def _time_round_trip_s(near: socket.socket, far: socket.socket) -> float:
    start_s = time.perf_counter()
    near.send(b"ping")
    far.send(far.recv(_PACKET_BYTES))
    near.recv(_PACKET_BYTES)
    return time.perf_counter() - start_s


def _flood(sender: socket.socket, bytes_per_s: float) -> None:
    payload = bytes(_PACKET_BYTES - _UDP_HEADER_BYTES)
    start_s = time.perf_counter()
    for offset in range(0, round(bytes_per_s * _CHECK_S), _PACKET_BYTES):
        if (early_s := start_s + offset / bytes_per_s - time.perf_counter()) > 0:
            time.sleep(early_s)
        sender.send(payload)


def _measure_arrivals(receiver: socket.socket) -> float:
    """Return the bytes per second that arrive between the first and the last packet of a flood."""
    receiver.recv(_PACKET_BYTES)
    start_s = time.perf_counter()
    receiver.settimeout(0.2)
    arrivals_s = []
    with suppress(TimeoutError):
        while receiver.recv(_PACKET_BYTES):
            arrivals_s.append(time.perf_counter())
    return len(arrivals_s) * _PACKET_BYTES / (arrivals_s[-1] - start_s)

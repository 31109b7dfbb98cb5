"""Gives a cluster on one machine the delays of real disks and of a real network.

Both delays are applied from outside, so they are the same for every system. strace holds up each
sync; a preloaded library could not, because Go makes its system calls without libc. All packets
pass through a `delay_line`, in a network namespace that only this cluster and its clients use.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.clients.interface import Store, require
from benchmarks.links import delay_line
from tests.support.host.privileges import drop_capabilities
from tests.support.processes.network import run_privileged

_PACKAGES = {"strace": "strace", "ip": "iproute2", "ss": "iproute2", "unshare": "util-linux"}
_DEVICE = "delayed"
_HOST = "127.0.0.1"
_SYNC_LOG = "syncs.log"
_CHECK_PUTS = 50
_QUORUM = 2


class Delays(NamedTuple):
    """What is added to each sync, and to each round trip between two members or to a client."""

    sync_ms: float
    round_trip_ms: float

    def __str__(self) -> str:
        return f"a sync of {self.sync_ms:g} ms and a round trip of {self.round_trip_ms:g} ms"


def find_obstacle() -> str:
    """Return why delays cannot be added on this machine, or an empty string if they can."""
    if missing := {package for tool, package in _PACKAGES.items() if not shutil.which(tool)}:
        return f"it needs `apt-get install {' '.join(sorted(missing))}`, and root"
    try:
        run_privileged("unshare", "--net", "ip", "tuntap", "add", "mode", "tun")
    except OSError as error:
        return f"it needs root, to create a network namespace with a TUN device ({error})"
    return ""


def create_delayed_store(create: Callable[..., Store], delays: Delays, directory: Path) -> Store:
    """Move this thread to a network with delays, drop its capabilities, and create a cluster."""
    os.unshare(os.CLONE_NEWNET)
    run_privileged("ip", "link", "set", "lo", "up")
    store = create(directory, wrapper=_delay_syncs(delays.sync_ms, directory / _SYNC_LOG))
    _delay_loopback(delays.round_trip_ms, store.internal_ports())
    drop_capabilities()
    return store


def _delay_syncs(sync_ms: float, log: Path) -> list[str]:
    """Return a command prefix that delays and logs each sync, and keeps the process id."""
    return [
        "strace", "--daemonize", "--follow-forks", "--seccomp-bpf", "--signal=none",
        "--output-append-mode", f"--output={log}",
        # strace stops a new thread at every system call until it makes a traced one. The last two
        # are among the first calls of a thread in C and in Go.
        "--trace=fsync,fdatasync,set_robust_list,sigaltstack",
        f"--inject=fsync,fdatasync:delay_exit={round(sync_ms * 1_000)}us",
    ]  # fmt: skip


def _delay_loopback(round_trip_ms: float, exempt_ports: list[int]) -> None:
    delay_line.start(round_trip_ms, {_HOST: delay_line.create_device(_DEVICE)})
    for setting in ("route_localnet", "accept_local"):
        Path(f"/proc/sys/net/ipv4/conf/{_DEVICE}/{setting}").write_text("1")
    commands = [
        # The long queue prevents losses while the delay line waits for a core.
        f"link set {_DEVICE} mtu {delay_line.MAX_PACKET_BYTES} txqueuelen 10000 up",
        f"route add {_HOST} dev {_DEVICE} src {_HOST} table 1",
        *(
            f"rule add priority 1 ipproto tcp {end} {port} lookup local"
            for port in exempt_ports
            for end in ("sport", "dport")
        ),
        # Packets that are sent go to the device, and those that come back from it are delivered.
        "rule add priority 2 iif lo lookup 1",
        "rule add priority 3 lookup local",
        "rule delete priority 0",
    ]
    for command in commands:
        run_privileged("ip", *command.split())


def check_delays(delays: Delays, directory: Path, store: Store) -> float:
    """Verify that a cluster's puts are subject to the delays, and return its round trip in ms.

    Raises:
        RunFailedError: A sync or a connection is not delayed.
    """
    log = directory / _SYNC_LOG
    with store.connect() as client, log.open("rb") as new_lines:
        new_lines.seek(0, os.SEEK_END)
        for _ in range(_CHECK_PUTS):
            client.put(b"delayed", b"")
        syncs = new_lines.read().count(b"(DELAYED)")
        round_trips_ms = _read_shortest_round_trips_ms(store.internal_ports())
    require(
        syncs >= _QUORUM * _CHECK_PUTS,
        f"strace delayed only {syncs} syncs for {_CHECK_PUTS} sequential puts",
    )
    shortest_ms = min(round_trips_ms, default=0)
    require(
        shortest_ms >= delays.round_trip_ms,
        f"a connection had a round trip of {shortest_ms} ms instead of {delays.round_trip_ms} ms",
    )
    return median(round_trips_ms)


def _read_shortest_round_trips_ms(exempt_ports: list[int]) -> list[float]:
    """Return the shortest round trip that the kernel has seen on each TCP connection."""
    condition = " and ".join(f"sport != :{port} and dport != :{port}" for port in exempt_ports)
    command = ["ss", "--tcp", "--info", "state", "established", *condition.split()]
    output = subprocess.check_output(command, text=True)
    return [float(ms) for ms in re.findall(r"minrtt:([\d.]+)", output)]

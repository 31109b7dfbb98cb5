"""The network of a chaos run: one namespace per node, all on one bridge, where the clients are too.

Firewall rules are made only in the namespaces of the nodes.
"""

import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.support.privileges import privileges

CLIENTS = "10.77.0.1"  # the bridge: where the clients are


def run_privileged(*words: str) -> None:
    """Run a command with root's capabilities. Raises `OSError` if it fails."""
    with privileges():
        done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")


class Network:
    """Create it once, inside an enclosure."""

    def __init__(self, names: Iterable[str]) -> None:
        self.addresses = {name: f"10.77.0.{10 + i}" for i, name in enumerate(names, 1)}
        self._cut: set[str] = set()
        Path("/run/netns").mkdir(parents=True, exist_ok=True)
        run_privileged("mount", "-t", "tmpfs", "none", "/run/netns")
        run_privileged("ip", "link", "set", "lo", "up")
        run_privileged("ip", "link", "add", "bridge0", "type", "bridge")
        run_privileged("ip", "address", "add", f"{CLIENTS}/24", "dev", "bridge0")
        run_privileged("ip", "link", "set", "bridge0", "up")
        for name, address in self.addresses.items():
            self._join(name, address)

    @staticmethod
    def _join(name: str, address: str) -> None:
        run_privileged("ip", "netns", "add", name)
        outer = f"to-{name}"
        run_privileged(
            "ip", "link", "add", outer, "type", "veth", "peer", "name", "eth0", "netns", name
        )
        run_privileged("ip", "link", "set", outer, "master", "bridge0", "up")
        run_privileged("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
        run_privileged("ip", "-n", name, "link", "set", "eth0", "up")
        run_privileged("ip", "-n", name, "link", "set", "lo", "up")

    def launcher(self, name: str) -> list[str]:
        return ["ip", "netns", "exec", name]

    # -- cutting connections ---------------------------------------------------------------------
    def drop_incoming(self, name: str, to: str) -> None:
        """Drop all packets that `to` (a node, or `clients`) sends to `name`."""
        source = self.addresses.get(to, CLIENTS)
        run_privileged(
            *self.launcher(name), "iptables", "-w", "-A", "INPUT", "-s", source, "-j", "DROP"
        )
        self._cut.add(name)

    def cut(self, one: str, two: str) -> None:
        """Drop all packets between two nodes."""
        self.drop_incoming(one, two)
        self.drop_incoming(two, one)

    def heal(self) -> None:
        for name in sorted(self._cut):
            run_privileged(*self.launcher(name), "iptables", "-w", "-F", "INPUT")
        self._cut.clear()

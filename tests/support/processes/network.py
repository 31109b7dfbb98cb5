"""A virtual network in which tests can create partitions.

Each node has its own network namespace and firewall rules. A bridge connects the namespaces.
"""

import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.support.host.privileges import privileges

# Clients run outside the nodes' namespaces, so their packets come from the bridge's address.
_BRIDGE_ADDRESS = "10.77.0.1"


def run_privileged(*command: str) -> None:
    """Run a command with root's capabilities. Raises `OSError` if it fails."""
    with privileges():
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{' '.join(command)}: {result.stderr.strip()}")


def reset_connections(ports: Iterable[int], launcher: Iterable[str] = ()) -> None:
    """Reset all TCP connections from or to these ports. `launcher` selects a network namespace."""
    condition = " or ".join(f"sport = :{port} or dport = :{port}" for port in ports)
    run_privileged(*launcher, "ss", "--kill", "--tcp", "state", "established", f"( {condition} )")


class Network:
    """The network of the nodes `names`. Create at most one per enclosing network namespace."""

    def __init__(self, names: Iterable[str]) -> None:
        self.addresses = {name: f"10.77.0.{10 + i}" for i, name in enumerate(names, 1)}
        self._nodes_with_rules: set[str] = set()
        Path("/run/netns").mkdir(parents=True, exist_ok=True)
        run_privileged("mount", "-t", "tmpfs", "none", "/run/netns")
        run_privileged("ip", "link", "set", "lo", "up")
        run_privileged("ip", "link", "add", "bridge0", "type", "bridge")
        run_privileged("ip", "address", "add", f"{_BRIDGE_ADDRESS}/24", "dev", "bridge0")
        run_privileged("ip", "link", "set", "bridge0", "up")
        for name, address in self.addresses.items():
            self._attach_node(name, address)

    @staticmethod
    def _attach_node(name: str, address: str) -> None:
        run_privileged("ip", "netns", "add", name)
        bridge_port = f"to-{name}"
        run_privileged(
            "ip", "link", "add", bridge_port, "type", "veth", "peer", "name", "eth0", "netns", name
        )
        run_privileged("ip", "link", "set", bridge_port, "master", "bridge0", "up")
        run_privileged("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
        run_privileged("ip", "-n", name, "link", "set", "eth0", "up")
        run_privileged("ip", "-n", name, "link", "set", "lo", "up")

    def launcher(self, name: str) -> list[str]:
        """Return the command prefix that runs a program in the node's namespace."""
        return ["ip", "netns", "exec", name]

    # -- cutting connections ---------------------------------------------------------------------
    def drop_incoming(self, name: str, sender: str) -> None:
        """Drop all packets from `sender` (a node name or "clients") to the node `name`."""
        source = self.addresses.get(sender, _BRIDGE_ADDRESS)
        run_privileged(
            *self.launcher(name), "iptables", "-w", "-A", "INPUT", "-s", source, "-j", "DROP"
        )
        self._nodes_with_rules.add(name)

    def cut(self, node_a: str, node_b: str) -> None:
        """Drop all packets between two nodes."""
        self.drop_incoming(node_a, node_b)
        self.drop_incoming(node_b, node_a)

    def heal(self) -> None:
        """Remove all partitions."""
        for name in sorted(self._nodes_with_rules):
            run_privileged(*self.launcher(name), "iptables", "-w", "-F", "INPUT")
        self._nodes_with_rules.clear()

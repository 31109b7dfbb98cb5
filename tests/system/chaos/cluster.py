"""A cluster in which each node has its own network namespace and file system."""

from pathlib import Path

from dkv._errors import ExitCode
from tests.support.host.privileges import WITHOUT_CAPABILITIES
from tests.support.processes.cluster import Cluster
from tests.support.processes.disk import Disk
from tests.support.processes.network import Network

DISK_MIB = 192
CLIENT_COUNT = 5


class ChaosHosts:
    """The networks and disks of a cluster's nodes, and the exits that disk faults explain.

    Attributes:
        corrupted_files: The name of the corrupted file, by node.
        failed_nodes: The nodes that exited permanently because of corruption, with the reason.
        filled_disks: The nodes whose disk has been filled, and which may exit once because of that.
    """

    def __init__(self, directory: Path, size: int) -> None:
        # Never trim the Raft log, so that it can be compared with what the clients observed.
        self.cluster = Cluster(directory, size, options=["--log-keep-all"])
        # Allow for a busy machine.
        self.cluster.wait_timeout_s = 60.0
        self.network = Network(self.cluster.names)
        self.disks = {
            name: Disk(directory / "disks" / name, DISK_MIB) for name in self.cluster.names
        }
        for name, node in self.cluster.nodes.items():
            node.host = self.network.addresses[name]
            node.data_dir = self.disks[name].data
            node.wrapper = [*self.network.launcher(name), *WITHOUT_CAPABILITIES]
        self.corrupted_files: dict[str, str] = {}
        self.failed_nodes: dict[str, str] = {}
        self.filled_disks: set[str] = set()
        self._unchecked_exits: dict[str, int] = {}
        # Each client has its own certificate, so that the Raft log records which client wrote.
        for number in range(1, CLIENT_COUNT + 1):
            self.cluster.issue(f"c{number}", "writer")

    @property
    def surviving_nodes(self) -> list[str]:
        """The nodes that must serve requests at the end of the run."""
        return [name for name in self.cluster.names if name not in self.failed_nodes]

    def last_log_line(self, name: str) -> str:
        lines = self.cluster.read_log(name).strip().splitlines()
        return lines[-1] if lines else ""

    def kill(self, name: str) -> None:
        """Kill a node. If it has already exited, remember its exit code for `check_exits`."""
        code = self.cluster.processes[name].poll()
        if code is not None:
            self._unchecked_exits[name] = code
        self.cluster.kill(name)

    def _collect_exits(self) -> dict[str, int]:
        """Return the exit codes of the nodes that exited on their own since the last call."""
        poll_results = {name: process.poll() for name, process in self.cluster.processes.items()}
        exit_codes = {name: code for name, code in poll_results.items() if code is not None}
        for name in exit_codes:
            del self.cluster.processes[name]
        exit_codes |= self._unchecked_exits
        self._unchecked_exits = {}
        return exit_codes

    def check_exits(self) -> list[str]:
        """Check why nodes have exited, and return the nodes to restart after a full disk.

        Such a node may exit several seconds after its disk space was freed.

        Raises:
            ChaosError: No injected fault explains an exit.
        """
        nodes_to_restart = []
        for name, code in self._collect_exits().items():
            if name in self.corrupted_files and code in (ExitCode.STORAGE_FAULT, ExitCode.DIVERGED):
                self.failed_nodes[name] = (
                    f"{ExitCode(code).name.lower()}: {self.last_log_line(name)}"
                )
            elif name in self.filled_disks and code == ExitCode.DISK_UNWRITABLE:
                self.filled_disks.discard(name)
                nodes_to_restart.append(name)
            else:
                raise ChaosError(f"{name} exited with {code}: {self.last_log_line(name)}")
        return nodes_to_restart


class ChaosError(AssertionError):
    """The cluster behaved in a way that the injected faults do not explain."""

"""A cluster in which each node has its own network and disk, so that faults can hit one node alone.

It knows with which exit codes a node may have ended.
"""

from pathlib import Path

from dkv.errors import ExitCode
from tests.support.privileges import WITHOUT_CAPABILITIES
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.disk import Disk
from tests.support.processes.network import Network

DISK_MIB = 192
CLIENTS = 5


class Lab(Cluster):
    """`out` has the nodes that had to stop for good, with their last log line."""

    def __init__(self, directory: Path, size: int) -> None:
        super().__init__(directory, size, options=["--log-keep-all"])
        self.wait_timeout_s = 60.0  # the machine may have other work
        self.network = Network(self.names)
        self.hosts = self.network.addresses
        self.disks = {name: Disk(directory / "disks" / name, DISK_MIB) for name in self.names}
        self.damaged: dict[str, str] = {}  # node → its store whose files were damaged
        self.out: dict[str, str] = {}
        self.filled: set[str] = set()  # nodes whose disk was full since their last start
        self._found_dead: dict[str, int] = {}
        for number in range(
            1, CLIENTS + 1
        ):  # one name per client: the log tells which client wrote
            issue(self.authority, directory / "certs", f"c{number}", "writer")

    def data_dir(self, name: str) -> Path:
        return self.disks[name].data

    def launcher(self, name: str) -> list[str]:
        return [*self.network.launcher(name), *WITHOUT_CAPABILITIES, *super().launcher(name)]

    @property
    def sound(self) -> list[str]:
        """The nodes that must serve at the end."""
        return [name for name in self.names if name not in self.out]

    def last_line(self, name: str) -> str:
        lines = self.read_log(name).strip().splitlines()
        return lines[-1] if lines else ""

    def kill(self, name: str) -> None:
        """Kill a node. If it had ended by itself before, that still counts as an ending."""
        code = self.processes[name].poll()
        if code is not None:
            self._found_dead[name] = code
        super().kill(name)

    def ended(self) -> dict[str, int]:
        """The nodes that have ended by themselves since the last call, with their exit codes."""
        codes = {name: process.poll() for name, process in self.processes.items()}
        found = {name: code for name, code in codes.items() if code is not None}
        for name in found:
            del self.processes[name]
        found |= self._found_dead
        self._found_dead = {}
        return found

    def account(self) -> list[str]:
        """Check the endings of nodes. Returns those that a full disk has ended, to be started.

        Such a node may end seconds after the disk was freed. An ending without a known reason
        raises `Unexpected`.
        """
        to_start = []
        for name, code in self.ended().items():
            if name in self.damaged and code in (ExitCode.STORAGE_FAULT, ExitCode.DIVERGED):
                self.out[name] = f"{ExitCode(code).name.lower()}: {self.last_line(name)}"
            elif name in self.filled and code == ExitCode.DISK_UNWRITABLE:
                self.filled.discard(name)
                to_start.append(name)
            else:
                raise Unexpected(f"{name} ended with {code}: {self.last_line(name)}")
        return to_start


class Unexpected(AssertionError):
    """A violation that no fault excuses."""

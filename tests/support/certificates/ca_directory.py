"""A CA directory with a fake clock, and crashes at each of its file operations."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from dkv._security.certificate import Certificate
from dkv._security.identity import load_identity
from dkv._security.trust_file import Trust, load_trust
from dkv_services.certs.directory import CertificateDirectory, ensure_cluster_certificates

NOW_S = 1_800_000_000
NODES = ("n1", "n2")
ROLES = {"server": "server", "admin": "admin"} | dict.fromkeys(NODES, "node")


class CaFixture:
    """A CA's directory with a clock that the test controls."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def provision(self, now_s: int = NOW_S) -> dict[str, str]:
        """Create or renew all of a cluster's certificates. Return the action taken, by name."""
        with self.open(now_s) as directory:
            return {
                result.certificate.name: result.action
                for result in ensure_cluster_certificates(directory, NODES)
            }

    def open(self, now_s: int = NOW_S) -> CertificateDirectory:
        return CertificateDirectory(self.path, now_s * 1_000, lambda _path: None, create=True)

    def files(self, pattern: str = "*") -> dict[str, bytes]:
        return {p.name: p.read_bytes() for p in self.path.glob(pattern) if p.is_file()}

    def trust(self) -> Trust:
        return load_trust(self.path / "trust")

    def load(self, name: str, now_s: int = NOW_S) -> Certificate:
        """Load a certificate as a node or a client does."""
        files = (self.path / f"{name}.cert", self.path / f"{name}.key", self.path / "trust")
        return load_identity(*files, now_s, roles=(ROLES[name],)).certificate

    def assert_usable(self, now_s: int = NOW_S) -> None:
        """Raise an error if a node or a client could not start with these files."""
        certificates = {name: self.load(name, now_s) for name in ROLES}
        assert certificates["server"].curve_key in self.trust().server_keys


def run_until_crash(crash_point: int, work: Callable[[], object]) -> bool:
    """Run `work` in a child that dies at file operation `crash_point`. Return True if it died."""
    child = os.fork()
    if not child:
        operation_count = 0

        def count(name: str, arguments: tuple[Any, ...]) -> None:
            nonlocal operation_count
            is_write = name == "open" and bool(arguments[2] & (os.O_WRONLY | os.O_RDWR))
            operation_count += is_write or name in ("os.link", "os.rename", "os.remove", "os.mkdir")
            if operation_count == crash_point:
                os._exit(9)

        sys.addaudithook(count)
        work()
        os._exit(0)
    _pid, status = os.waitpid(child, 0)
    code = os.waitstatus_to_exitcode(status)
    assert code in (0, 9)
    return code == 9


def iter_crash_states(directory: Path, work: Callable[[CaFixture], object]) -> Iterator[CaFixture]:
    """Yield a copy of the directory for each point at which `work` can crash."""
    crash_point = 1
    while True:
        certs = CaFixture(directory.with_name(f"interrupted-{crash_point}"))
        if directory.exists():
            shutil.copytree(directory, certs.path)
        if not run_until_crash(crash_point, partial(work, certs)):
            assert crash_point > 5
            return
        yield certs
        crash_point += 1

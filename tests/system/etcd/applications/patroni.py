"""Runs three PostgreSQL servers under Patroni."""

import json
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from glob import glob
from pathlib import Path
from typing import Any

from tests.support.etcd.clients import JsonClient
from tests.support.etcd.programs import find_program
from tests.support.external.external_commands import run
from tests.support.host.privileges import privileges
from tests.support.processes.ports import free_ports

NAMES = ("pg1", "pg2", "pg3")
# Simulates a separate host. It maps the user because PostgreSQL refuses to run as root. Killing
# this command kills all its descendants at once, like a power failure.
_UNSHARE_COMMAND = (
    "unshare --map-user=65534 --map-group=65534 --ipc --pid --mount-proc --kill-child"
)
_INSTALL_HINT = "pip install 'patroni[etcd3,psycopg3]' in a virtual environment"


def _allocate_addresses(names: Sequence[str]) -> dict[str, str]:
    ports = free_ports(len(names))
    return {name: f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=True)}


class Patroni:
    """A Patroni cluster that uses the etcd API at `addresses`. The primary's lease TTL is 20 s.

    `etcd_options` are added to the `etcd3` section of its configuration.
    """

    def __init__(self, directory: Path, addresses: list[str], **etcd_options: str) -> None:
        debian_bin = max(glob("/usr/lib/postgresql/*/bin"), default="")
        initdb = find_program("initdb", "POSTGRES_BIN", "apt-get install postgresql", debian_bin)
        self._bin = Path(initdb).resolve().parent
        self._patroni = find_program("patroni", "PATRONI_BIN", _INSTALL_HINT)
        self._directory = directory
        self._addresses = addresses
        self._etcd_options = etcd_options
        self._ports = dict(zip(NAMES, free_ports(3), strict=True))
        self._rest_addresses = _allocate_addresses(NAMES)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        settings = self._directory / f"{name}.yml"
        settings.write_text(json.dumps(self._settings(name)))
        # Tests run without root's capabilities. `privileges` restores them for `unshare`.
        with (self._directory / f"{name}.log").open("ab") as log, privileges():
            command = [*_UNSHARE_COMMAND.split(), self._patroni, settings]
            self._processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, name: str) -> None:
        with privileges(), self._processes.pop(name) as process:
            process.kill()

    def close(self) -> None:
        for name in list(self._processes):
            self.kill(name)

    def sql(self, name: str, statement: str) -> str:
        server = f"host=127.0.0.1 port={self._ports[name]} user=postgres"
        return run(str(self._bin / "psql"), "-XAt", server, "-c", statement)

    def ctl(self, line: str) -> str:
        """Run `patronictl`, and return its output."""
        return run(f"{self._patroni}ctl", "-c", str(self._directory / "pg1.yml"), *line.split())

    def primaries(self) -> list[str]:
        """Return the running servers that report themselves as the primary."""
        return [name for name in self._processes if self._is_primary(name)]

    def _is_primary(self, name: str) -> bool:
        with suppress(OSError), JsonClient(self._rest_addresses[name]) as client:
            return client("/primary", method="GET")[0] == 200
        return False

    def _settings(self, name: str) -> dict[str, Any]:
        address = f"127.0.0.1:{self._ports[name]}"
        # Other types of shared memory would leak when a server is killed.
        parameters = {"shared_buffers": "16MB", "dynamic_shared_memory_type": "mmap"}
        postgresql = {"use_pg_rewind": True, "parameters": parameters}
        return {
            "scope": "demo",
            "name": name,
            "restapi": {
                "listen": self._rest_addresses[name],
                "connect_address": self._rest_addresses[name],
            },
            "etcd3": {"hosts": self._addresses, **self._etcd_options},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 3, "retry_timeout": 5, "postgresql": postgresql},
                "initdb": ["data-checksums", "no-sync"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self._directory / name),
                "bin_dir": str(self._bin),
                "pgpass": str(self._directory / f"{name}.pgpass"),
                "basebackup": {"checkpoint": "fast"},
                "pg_hba": ["host all all all trust", "host replication all all trust"],
                "parameters": {"unix_socket_directories": ""},
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
            },
        }

"""The overlay `patroni.yaml`, added to a running cluster as its guide says."""

import json
from collections.abc import Iterator

import pytest

from tests.support.external.external_commands import eventually
from tests.support.processes.ports import free_ports
from tests.system.compose.guide import read_blocks
from tests.system.compose.project import Project

SERVERS = ("pg1", "pg2", "pg3")


@pytest.fixture
def patroni(project: Project) -> Iterator[None]:
    ports = {f"POSTGRES_PORT_{n}": str(port) for n, port in enumerate(free_ports(3), 1)}
    project.configure(**ports)
    settings = read_blocks("Try Patroni with Docker Compose", "docs/etcd-applications.md")[0]
    project.edit_settings(settings.content)
    try:
        project.make("compose-up")
        yield
    finally:
        project.compose("down", "--volumes", "--rmi", "local", "--timeout", "5")


@pytest.mark.usefixtures("patroni")
def test_patroni_promotes_a_replica(project: Project) -> None:
    def find_leader(servers: set[str]) -> str | None:
        """Return the leader, if the other `servers` replicate from it, and one may succeed it."""
        output = project.compose("exec", "-T", min(servers), "patronictl", "list", "--format=json")
        members = json.loads(output)
        leader = next((m["Member"] for m in members if m["Role"] == "Leader"), None)
        replicas = {m["Member"] for m in members if m["State"] == "streaming"}
        has_successor = any(m["Role"] == "Sync Standby" for m in members)
        return leader if {leader, *replicas} == servers and has_successor else None

    leader = eventually(lambda: find_leader(set(SERVERS)), "Patroni has a leader and two replicas")
    project.compose("kill", leader)
    eventually(lambda: find_leader(set(SERVERS) - {leader}), "a replica is promoted")

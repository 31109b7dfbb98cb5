"""The overlays `etcd.yaml` and `patroni.yaml`, added to a running cluster as their guides say."""

import json
import shutil
from collections.abc import Iterator

import pytest

from tests.support.external.external_commands import eventually, run
from tests.support.processes.ports import free_ports
from tests.system.compose.project import Project

SERVERS = ("pg1", "pg2", "pg3")


@pytest.fixture(scope="module")
def etcd_url(project: Project) -> Iterator[str]:
    """Start both overlays, and yield the URL of n1's etcd port."""
    names = [f"{prefix}{n}" for prefix in ("DKV_ETCD_PORT_N", "POSTGRES_PORT_") for n in (1, 2, 3)]
    ports = dict(zip(names, map(str, free_ports(len(names))), strict=True))
    project.configure(**ports)
    project.files += ["etcd.yaml", "patroni.yaml"]
    try:
        project.compose("up", "--detach", "--build")
        yield f"https://localhost:{ports['DKV_ETCD_PORT_N1']}"
    finally:
        project.compose("down", "--volumes", "--rmi", "local", "--timeout", "5")


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed")
def test_admin_certificate_works_with_etcdctl(project: Project, etcd_url: str) -> None:
    assert run("docker", "wait", project.container("etcd-admin")) == "0"
    certs = project.fetch_certificates()
    credentials = ("--cacert=etcd-ca.crt", "--cert=admin.etcd.crt", "--key=admin.etcd.key")
    etcdctl = ("etcdctl", f"--endpoints={etcd_url}", "--dial-timeout=60s", "--command-timeout=60s")
    run(*etcdctl, *credentials, "put", "greeting", "hello", cwd=certs)
    assert project.ctl("get", "greeting") == "hello"


@pytest.mark.usefixtures("etcd_url")
def test_patroni_promotes_a_replica(project: Project) -> None:
    def find_leader(servers: set[str]) -> str | None:
        """Return the leader, if it is among `servers` and the others replicate from it."""
        output = project.compose("exec", "-T", min(servers), "patronictl", "list", "--format=json")
        members = json.loads(output)
        leader = next((m["Member"] for m in members if m["Role"] == "Leader"), None)
        replicas = {m["Member"] for m in members if m["State"] == "streaming"}
        return leader if {leader, *replicas} == servers else None

    leader = eventually(lambda: find_leader(set(SERVERS)), "Patroni has a leader and two replicas")
    project.compose("kill", leader)
    eventually(lambda: find_leader(set(SERVERS) - {leader}), "a replica is promoted")

"""A complete Kubernetes, with a kubelet, that uses dkv as its etcd with TLS and authentication."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.security.issuing.provisioning import provision_cluster
from tests.support.etcd.cluster import EtcdCluster
from tests.support.external_commands import (
    RETRY_TIMEOUT_S,
    MissingPrerequisiteError,
    eventually,
    run,
)
from tests.support.kubernetes.cluster import Cluster, check_machine, temporary_cluster
from tests.support.privileges import WITHOUT_CAPABILITIES, privileges

pytestmark = pytest.mark.etcd_long

_DKVCTL = str(Path(sys.executable).with_name("dkvctl"))


class DkvCluster(EtcdCluster):
    """Three secured nodes that run in the network namespace at the path `network`."""

    def __init__(self, directory: Path, network: str) -> None:
        self.certs = directory / "certs"
        super().__init__(directory, secure=True, options=[f"--certs={self.certs}"])
        provision_cluster(self.certs, self.names, etcd=True)
        self._command_prefix = ["nsenter", f"--net={network}", *WITHOUT_CAPABILITIES]

    def launcher(self, name: str) -> list[str]:
        return [*self._command_prefix, *super().launcher(name)]

    def ctl(self, *args: str) -> str:
        endpoints = [f"--endpoint={self.hosts[n]}:{self.client_ports[n]}" for n in self.processes]
        with privileges():
            return run(*self._command_prefix, _DKVCTL, f"--certs={self.certs}", *endpoints, *args)

    def leader(self) -> str:
        return self.ctl("leader", "show")


@pytest.fixture
def network() -> Iterator[str]:
    """The path of a new network namespace, which lives as long as a helper process in it."""
    try:
        # KUBE_STORE holds the API server's options for an external etcd. With any value, the check
        # does not require an etcd binary.
        check_machine(KUBE_STORE="dkv")
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    command = ["unshare", "--net", "sh", "-ec", "ip link set lo up; echo up; cat"]
    with privileges():
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with holder:
        assert holder.stdout.readline() == b"up\n"
        yield f"/proc/{holder.pid}/ns/net"


def _start_pod(kubernetes: Cluster, name: str) -> None:
    """Start a Deployment, which exercises the controllers, the scheduler and the kubelet."""
    kubernetes.run("kubectl", "create", "deployment", name, "--image=localhost/pause:1")
    kubernetes.run(
        "kubectl", "rollout", "status", f"deploy/{name}", f"--timeout={RETRY_TIMEOUT_S}s"
    )


def test_pod_starts_after_dkv_failover(network: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        store = DkvCluster(tmp_path, network)
        stack.enter_context(store)
        with privileges():
            store.start()
        store.ctl("certs", "etcd", "kubernetes", f"--dir={store.certs}")
        store.ctl("access", "user", "kubernetes", "--role=admin", "--timeout=60s")
        options = (
            f"--etcd-servers={','.join(f'https://{store.address(n)}' for n in store.names)} "
            f"--etcd-cafile={store.certs}/etcd-ca.crt "
            f"--etcd-certfile={store.certs}/kubernetes.etcd.crt "
            f"--etcd-keyfile={store.certs}/kubernetes.etcd.key"
        )
        kubernetes = Cluster(
            stack.enter_context(temporary_cluster(KUBE_STORE=options, KUBE_NETNS=network))
        )
        _start_pod(kubernetes, "before")

        store.kill(store.leader())
        eventually(
            lambda: kubernetes.run("kubectl", "get", "--raw=/readyz"),
            "the API server is ready again",
        )
        _start_pod(kubernetes, "after")

        assert store.ctl("list", "/registry/pods/default/after-", "-o", "jsonl")

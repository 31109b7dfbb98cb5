"""A complete Kubernetes, with a kubelet, that uses dkv as its etcd with TLS and authentication."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.external.external_commands import (
    RETRY_TIMEOUT_S,
    MissingPrerequisiteError,
    eventually,
    run,
)
from tests.support.host.privileges import WITHOUT_CAPABILITIES, privileges
from tests.support.kubernetes.cluster import Cluster, check_machine, temporary_cluster
from tests.support.processes.cluster import Cluster as DkvCluster

pytestmark = pytest.mark.nightly

_DKVCTL = str(Path(sys.executable).with_name("dkvctl"))


def dkvctl(store: DkvCluster, *args: str) -> str:
    """Run dkvctl in the network namespace of the nodes."""
    endpoints = ",".join(store.endpoints(*store.processes))
    options = [f"--certs={store.certs}", f"--endpoint={endpoints}"]
    with privileges():
        return run(*store.nodes["n1"].wrapper, _DKVCTL, *options, *args)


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
        wrapper = ["nsenter", f"--net={network}", *WITHOUT_CAPABILITIES]
        store = DkvCluster(tmp_path, etcd="https", wrapper=wrapper)
        stack.enter_context(store)
        with privileges():
            store.start()
        dkvctl(store, "certs", "etcd", "kubernetes", f"--dir={store.certs}")
        dkvctl(store, "access", "user", "add", "kubernetes", "--role=admin", "--timeout=60s")
        options = (
            f"--etcd-servers={','.join(f'https://{store.etcd.address(n)}' for n in store.names)} "
            f"--etcd-cafile={store.certs}/etcd-ca.crt "
            f"--etcd-certfile={store.certs}/kubernetes.etcd.crt "
            f"--etcd-keyfile={store.certs}/kubernetes.etcd.key"
        )
        kubernetes = Cluster(
            stack.enter_context(temporary_cluster(KUBE_STORE=options, KUBE_NETNS=network))
        )
        _start_pod(kubernetes, "before")

        store.kill(dkvctl(store, "leader", "show"))
        eventually(
            lambda: kubernetes.run("kubectl", "get", "--raw=/readyz"),
            "the API server is ready again",
        )
        _start_pod(kubernetes, "after")

        assert dkvctl(store, "list", "/registry/pods/default/after-", "-o", "jsonl")

"""kubeadm's preflight check of an external etcd."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.etcd.programs import find_program
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.nightly


def run_preflight(kubeadm: str, cluster: Cluster) -> str:
    """Return kubeadm's output. Its checks of this machine, unlike those of etcd, may fail."""
    cert, key = cluster.etcd.certify("kube-apiserver-etcd-client")
    files = {"caFile": cluster.etcd.ca, "certFile": cert, "keyFile": key}
    version = subprocess.check_output([kubeadm, "version", "-o", "short"], text=True)
    documents = [
        {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
            "nodeRegistration": {
                "name": "localhost",
                "criSocket": f"unix://{cluster.directory}/none",
                "imagePullPolicy": "Never",
            },
        },
        {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version.strip(),  # Or kubeadm would look it up on the internet.
            "etcd": {"external": {"endpoints": [f"https://{cluster.etcd.address()}"], **files}},
        },
    ]
    api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    config = cluster.directory / "kubeadm.yaml"
    config.write_text("\n---\n".join(json.dumps(api | part, default=str) for part in documents))
    options = [f"--config={config}", "--dry-run", "--ignore-preflight-errors=all", "--v=1"]
    result = subprocess.run(
        [kubeadm, "init", "phase", "preflight", *options],
        env=os.environ | {"KUBEADM_INIT_DRYRUN_DIR": str(cluster.directory)},
        capture_output=True,
        text=True,
        timeout=300,
    )
    return result.stdout + result.stderr


@pytest.mark.parametrize(
    ("options", "failed_checks"),
    [([], []), (["--etcd-version=3.1.0"], ["ExternalEtcdVersion"])],
    ids=["default", "too old"],
)
def test_preflight(tmp_path: Path, options: list[str], failed_checks: list[str]) -> None:
    kubeadm = find_program("kubeadm", "KUBE_BIN", "install Kubernetes' server binaries")
    cluster = Cluster(tmp_path, 1, etcd="https", options=options)
    with cluster:
        cluster.serve()
        output = run_preflight(kubeadm, cluster)
    assert "validating the external etcd version" in output, output
    assert re.findall(r"\[\w+ (ExternalEtcd\w+)\]", output) == failed_checks, output

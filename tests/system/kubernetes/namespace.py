"""Installs and operates dkv in a namespace that enforces the `restricted` Pod Security profile."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from typing import Any

from tests.support.external.external_commands import RETRY_TIMEOUT_S, eventually
from tests.support.kubernetes.cluster import Cluster
from tests.support.project.markdown import blocks_under
from tests.support.workload.process import (
    PYTHON_ARGUMENTS,
    SOURCE_PATHS,
    Settings,
    WorkloadProcess,
    workload_in,
)

INITIAL_MEMBERS = ("dkv-0", "dkv-1", "dkv-2")
# Chart values for ids like those that OpenShift assigns: an unnamed user in the root group.
ASSIGNED_IDS = (
    "podSecurityContext.runAsUser=1000680000",
    "podSecurityContext.runAsGroup=null",
    "podSecurityContext.fsGroup=1000680000",
)
# The arguments of `Client` for a program in the client pod.
CREDENTIALS = {"cert": "/certs/admin.cert", "key": "/certs/admin.key", "cacert": "/certs/trust"}
_TIMEOUT = f"--timeout={RETRY_TIMEOUT_S}s"
_ROOT = Path(__file__).resolve().parents[3]
_CHART = str(_ROOT / "kubernetes" / "dkv")
_CLIENT_MANIFEST = Path(__file__).with_name("client.yaml")
_DKVCTL = str(Path(sys.executable).with_name("dkvctl"))


def _set_options(values: tuple[str, ...]) -> list[str]:
    return [f"--set={value}" for value in values]


class Namespace:
    """A test namespace. Local commands run in `directory`, and create `certs/` there."""

    def __init__(self, cluster: Cluster, image: str, directory: Path) -> None:
        self.cluster = cluster
        self.image = image
        self.directory = directory
        self.name = f"dkv-test-{token_hex(3)}"
        self._admin_pod = "client"  # Runs dkvctl until the chart's admin pod is installed.

    def create(self) -> None:
        self.cluster.provide_volumes()
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        metadata = {"name": self.name, "labels": labels}
        self.apply(json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))

    def delete(self) -> None:
        self.kubectl("delete", "namespace", self.name, "--ignore-not-found", "--wait=false")

    # -- programs --------------------------------------------------------------------------------
    def kubectl(self, *args: str, **options: Any) -> str:
        command = ("kubectl", "--namespace", self.name, *args)
        return self.cluster.run(*command, cwd=self.directory, **options)

    def apply(self, manifests: str) -> None:
        self.kubectl("apply", "-f", "-", input=manifests.encode())

    def get(self, *args: str) -> dict[str, Any]:
        resource: dict[str, Any] = json.loads(self.kubectl("get", *args, "-o", "json"))
        return resource

    def helm(self, *args: str) -> str:
        return self.cluster.run("helm", "--namespace", self.name, *args, _TIMEOUT)

    def follow(self, heading: str) -> None:
        """Run the commands in a section of docs/kubernetes.md."""
        alias = f'kubectl() {{ command kubectl --namespace {self.name} "$@"; }}'
        for block in blocks_under(heading, "docs/kubernetes.md"):
            self.cluster.run("sh", "-ec", f"{alias}\n{block.content}", cwd=self.directory)

    def ctl_outside(self, *args: str) -> str:
        """Run dkvctl on this machine, without the user's variables that kubectl may need."""
        return self.cluster.run(_DKVCTL, *args, cwd=self.directory, env=os.environ)

    def ctl(self, *args: str) -> str:
        """Run dkvctl in the admin's pod."""
        return self.kubectl("exec", self._admin_pod, "--", "dkvctl", *args)

    def python(self, source: str, *args: str) -> str:
        """Run a program in the client pod."""
        return self.kubectl("exec", "client", "--", "python3", "-c", source, *args)

    @contextmanager
    def workload(self) -> Iterator[WorkloadProcess]:
        """Run the checked workload during the block, and then check health and state hashes.

        It runs in the client pod and, like an application, knows only the Service. One client is
        pinned to the Service instead of discovering the leader, so that followers get requests too.
        """
        in_pod = ("exec", "--stdin", "client", "--")
        archive = subprocess.check_output(["tar", "-c", *SOURCE_PATHS], cwd=_ROOT)
        self.kubectl(*in_pod, "tar", "-x", "-C", "/tmp", input=archive)
        python = ("env", "PYTHONPATH=/tmp", "python3", *PYTHON_ARGUMENTS)
        process = self.cluster.start("kubectl", "--namespace", self.name, *in_pod, *python)
        client = {"endpoints": "dkv:3000", **CREDENTIALS}
        with workload_in(process, Settings([client, client, client | {"pin": True}])) as workload:
            yield workload
        self.wait_healthy()
        self.ctl("check", "hash")

    # -- installing ------------------------------------------------------------------------------
    def apply_secrets(self) -> None:
        self.apply(self.ctl_outside("certs", "kubernetes", "--namespace", self.name))

    def install(self, *values: str) -> None:
        """Install the chart with these values, each as NAME=VALUE. Wait until dkv is healthy."""
        self.apply_secrets()
        self.start_client()
        self.install_chart(*values)
        self.wait_healthy()
        self.follow("Turn bootstrapping off")

    def install_chart(self, *values: str, wait: bool = True, chart: str = _CHART) -> None:
        values += self._image_values()
        self.helm("install", "dkv", chart, *_set_options(values), *(["--wait"] if wait else []))
        self._admin_pod = "deploy/dkv-admin"

    def apply_chart(self, *values: str) -> None:
        """Run `helm template | kubectl apply`, without waiting for the result."""
        options = _set_options(values + self._image_values())
        self.apply(self.helm("template", "dkv", _CHART, *options))
        self._admin_pod = "deploy/dkv-admin"

    def _image_values(self) -> tuple[str, ...]:
        repository, tag = self.image.rsplit(":", 1)
        return f"image.repository={repository}", f"image.tag={tag}"

    def upgrade(self, *values: str, wait: bool = True, reuse: str = "--reuse-values") -> None:
        options = [reuse, *(["--wait"] if wait else [])]
        self.helm("upgrade", "dkv", _CHART, *_set_options(values), *options)

    def start_client(self) -> None:
        eventually(lambda: self.get("serviceaccount", "default"), "pods can be created")
        self.apply(_CLIENT_MANIFEST.read_text().replace("IMAGE", self.image))
        self.kubectl("wait", "--for=condition=Ready", "pod/client", _TIMEOUT)

    # -- inspecting ------------------------------------------------------------------------------
    def status(self) -> dict[str, dict[str, Any]]:
        """Wait until `dkvctl status` reports no problem, and return its rows by node name."""
        output = eventually(lambda: self.ctl("status", "-o", "jsonl"), "status succeeds")
        return {row["node"]: row for row in map(json.loads, output.splitlines())}

    def leader(self) -> tuple[str, int]:
        """Return the leader's name and term."""
        [row] = [row for row in self.status().values() if row["role"] == "leader"]
        return row["node"], row["term"]

    def wait_healthy(self) -> None:
        eventually(lambda: self.ctl("health"), "health succeeds")

    def wait_rollout(self, workload: str = "statefulset/dkv") -> None:
        self.kubectl("rollout", "status", workload, _TIMEOUT)

    def uid(self, pod: str) -> str:
        return str(self.get("pod", pod)["metadata"]["uid"])

    def restarts(self, pod: str) -> int:
        return int(self.get("pod", pod)["status"]["containerStatuses"][0]["restartCount"])

    def wait_replaced(self, pod: str, uid: str) -> None:
        """Wait until the pod with this uid has been replaced, and its replacement is ready."""

        def is_replaced() -> bool:
            self.kubectl("wait", "--for=condition=Ready", f"pod/{pod}", "--timeout=30s")
            resource = self.get("pod", pod)
            conditions = {c["type"]: c["status"] for c in resource["status"].get("conditions", ())}
            return bool(resource["metadata"]["uid"] != uid and conditions.get("Ready") == "True")

        eventually(is_replaced, f"a new {pod} is ready")

    def remove_pods(self, *pods: str) -> None:
        """Delete those of these pods that exist, and wait until they are gone.

        kubectl's own wait can miss that a StatefulSet has reused a pod's name, and then waits for
        the deletion of the successor. This compares uids instead.
        """

        def list_uids() -> dict[str, str]:
            items = self.get("pods")["items"]
            return {item["metadata"]["name"]: item["metadata"]["uid"] for item in items}

        old_uids = {uid for pod, uid in list_uids().items() if pod in pods}
        self.kubectl("delete", "pod", "--ignore-not-found", "--wait=false", *pods)
        eventually(lambda: old_uids.isdisjoint(list_uids().values()), f"{pods} are gone")

    def delete_pods(self, *pods: str) -> None:
        """Delete these pods at once, and wait until the new ones are ready."""
        uids = {pod: self.uid(pod) for pod in pods}
        self.remove_pods(*pods)
        for pod, uid in uids.items():
            self.wait_replaced(pod, uid)

    def lose_volumes(self, *pods: str) -> None:
        """Delete these pods with their volumes. Their replacements get empty ones."""
        self.cluster.provide_volumes()
        self.kubectl("delete", "pvc", *(f"data-{pod}" for pod in pods), "--wait=false")
        self.remove_pods(*pods)

    def wait_log(self, pod: str, text: str, container: str = "dkv") -> None:
        eventually(lambda: text in self.kubectl("logs", pod, "-c", container), f"{pod} logs {text}")

    def describe(self) -> str:
        """Return diagnostics for a failed test: pods, warning events and recent logs."""
        parts = [self.kubectl("get", "pods,jobs,pvc", "-o", "wide")]
        parts.append(self.kubectl("events", "--types=Warning"))
        for pod in self.kubectl("get", "pods", "-o", "name").split():
            with suppress(AssertionError):  # its container has not started
                parts.append(self.kubectl("logs", pod, "--all-containers", "--prefix", "--tail=40"))
        return "\n".join(parts)

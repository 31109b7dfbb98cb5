"""A namespace that enforces the `restricted` profile, and what an operator types there."""

import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from subprocess import Popen
from typing import Any

from tests.support.kubernetes.cluster import HERE, ROOT, Cluster

INITIAL_MEMBERS = ("dkv-0", "dkv-1", "dkv-2")
WAIT_TIMEOUT_S = 300
_TIMEOUT = f"--timeout={WAIT_TIMEOUT_S}s"
_LOOK_S = 0.5
_CHART = str(ROOT / "kubernetes" / "dkv")
_DKVCTL = str(Path(sys.executable).with_name("dkvctl"))


def eventually(attempt: Callable[[], Any], what: str) -> Any:
    """Return the first true result. An attempt may also fail with an `AssertionError`."""
    give_up = time.monotonic() + WAIT_TIMEOUT_S
    error = None
    while time.monotonic() < give_up:
        try:
            if result := attempt():
                return result
        except AssertionError as failed:
            error = failed
        time.sleep(_LOOK_S)
    raise AssertionError(f"waited in vain until {what}") from error


def _set(values: tuple[str, ...]) -> list[str]:
    return [f"--set={value}" for value in values]


class Namespace:
    """`directory` is where the operator types; it gets `certs/`."""

    def __init__(self, cluster: Cluster, image: str, directory: Path) -> None:
        self.cluster = cluster
        self.image = image
        self.directory = directory
        self.name = f"dkv-test-{token_hex(3)}"
        self._admin = "client"  # the pod for dkvctl; the chart brings its own

    def create(self) -> None:
        self.cluster.provide_volumes()
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        metadata = {"name": self.name, "labels": labels}
        self.apply(json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))

    def delete(self) -> None:
        self.kubectl("delete", "namespace", self.name, "--ignore-not-found", "--wait=false")

    # -- programs --------------------------------------------------------------------------------
    def kubectl(self, *words: str, **options: Any) -> str:
        command = ("kubectl", "--namespace", self.name, *words)
        return self.cluster.run(*command, cwd=self.directory, **options)

    def apply(self, manifests: str) -> None:
        self.kubectl("apply", "-f", "-", input=manifests.encode())

    def get(self, *words: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.kubectl("get", *words, "-o", "json"))
        return found

    def helm(self, *words: str) -> str:
        return self.cluster.run("helm", "--namespace", self.name, *words, _TIMEOUT)

    def ctl_outside(self, *words: str) -> str:
        """Run dkvctl on this machine."""
        return self.cluster.run(_DKVCTL, *words, cwd=self.directory)

    def ctl(self, *words: str) -> str:
        """Run dkvctl in the admin's pod."""
        return self.kubectl("exec", self._admin, "--", "dkvctl", *words)

    def start_python(self, source: str) -> Popen[str]:
        """Start a program in the client pod."""
        kubectl = ("kubectl", "--namespace", self.name, "exec", "--stdin", "client")
        return self.cluster.start(*kubectl, "--", "python3", "-c", source)

    # -- installing ------------------------------------------------------------------------------
    def apply_secrets(self) -> None:
        self.apply(self.ctl_outside("certs", "kubernetes", "--namespace", self.name))

    def install(self, *values: str) -> None:
        """Install the chart with these values, each as NAME=VALUE. Wait until dkv is healthy."""
        self.apply_secrets()
        self.start_client()
        self.install_chart(*values)
        self.wait_healthy()

    def install_chart(self, *values: str, wait: bool = True) -> None:
        repository, tag = self.image.rsplit(":", 1)
        values += (f"image.repository={repository}", f"image.tag={tag}")
        self.helm("install", "dkv", _CHART, *_set(values), *(["--wait"] if wait else []))
        self._admin = "deploy/dkv-admin"

    def upgrade(self, *values: str, wait: bool = True) -> None:
        options = ["--reuse-values", *(["--wait"] if wait else [])]
        self.helm("upgrade", "dkv", _CHART, *_set(values), *options)

    def start_client(self) -> None:
        eventually(lambda: self.get("serviceaccount", "default"), "pods can be made")
        self.apply((HERE / "client.yaml").read_text().replace("IMAGE", self.image))
        self.kubectl("wait", "--for=condition=Ready", "pod/client", _TIMEOUT)

    # -- looking ---------------------------------------------------------------------------------
    def status(self) -> dict[str, dict[str, Any]]:
        """The rows of `dkvctl status` by node, as soon as it finds no problem."""
        said = eventually(lambda: self.ctl("status", "-o", "jsonl"), "status ends with 0")
        return {row["node"]: row for row in map(json.loads, said.splitlines())}

    def leader(self) -> tuple[str, int]:
        """The leader's name and term."""
        [found] = [(n, row["term"]) for n, row in self.status().items() if row["role"] == "leader"]
        return found

    def wait_healthy(self) -> None:
        eventually(lambda: self.ctl("health"), "health ends with 0")

    def wait_rollout(self) -> None:
        self.kubectl("rollout", "status", "statefulset/dkv", _TIMEOUT)

    def uid(self, pod: str) -> str:
        return str(self.get("pod", pod)["metadata"]["uid"])

    def restarts(self, pod: str) -> int:
        return int(self.get("pod", pod)["status"]["containerStatuses"][0]["restartCount"])

    def wait_replaced(self, pod: str, uid: str) -> None:
        """Wait until another pod than the one with this uid has the name, and is ready."""

        def is_replaced() -> bool:
            self.kubectl("wait", "--for=condition=Ready", f"pod/{pod}", "--timeout=30s")
            found = self.get("pod", pod)
            conditions = {c["type"]: c["status"] for c in found["status"].get("conditions", ())}
            return bool(found["metadata"]["uid"] != uid and conditions.get("Ready") == "True")

        eventually(is_replaced, f"a new {pod} is ready")

    def delete_pods(self, *pods: str) -> None:
        """Delete these pods at once, and wait until the new ones are ready."""
        uids = {pod: self.uid(pod) for pod in pods}
        self.kubectl("delete", "pod", *pods)
        for pod, uid in uids.items():
            self.wait_replaced(pod, uid)

    def describe(self) -> str:
        """What a reader of a failure wants to see: the pods, warnings, and the ends of the logs."""
        parts = [self.kubectl("get", "pods,jobs,pvc", "-o", "wide")]
        parts.append(self.kubectl("events", "--types=Warning"))
        for pod in self.kubectl("get", "pods", "-o", "name").split():
            with suppress(AssertionError):  # its container has not started
                parts.append(self.kubectl("logs", pod, "--all-containers", "--prefix", "--tail=40"))
        return "\n".join(parts)

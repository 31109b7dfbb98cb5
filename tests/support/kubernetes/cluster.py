"""Access to the Kubernetes cluster that tests use.

The variable KUBE_CLUSTER selects the cluster:

    unset        a temporary cluster for this test run
    a directory  the cluster started by `cluster.sh up DIRECTORY`
    kubeconfig   the cluster in KUBECONFIG; KUBE_LOAD is the command that loads an image into it
"""

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.external.external_commands import MissingPrerequisiteError, run
from tests.support.host.isolation import USER_DIRECTORY, USER_ENVIRONMENT
from tests.support.host.privileges import privileges

_SCRIPT = ("sh", str(Path(__file__).resolve().with_name("cluster.sh")))
_MAX_VOLUMES_PER_TEST = 10


class Cluster:
    """A running cluster. `directory` is cluster.sh's state directory, or None to use KUBECONFIG."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._command_prefix = [str(directory / "run")] if directory else []
        path = os.pathsep.join(filter(None, (os.environ.get("KUBE_BIN"), os.environ["PATH"])))
        # The credentials of the user's cluster may come from a cloud's CLI, with its own settings.
        inherited = os.environ if directory else USER_ENVIRONMENT
        self._environment = {**inherited, "PATH": path}
        if missing_tools := [
            name for name in ("kubectl", "helm") if not shutil.which(name, path=path)
        ]:
            raise MissingPrerequisiteError(
                f"install {' and '.join(missing_tools)}, or set KUBE_BIN to their directory"
            )

    def run(self, *command: str, **options: Any) -> str:
        """Run a local command with network access to the cluster, and return its output."""
        options.setdefault("env", self._environment)
        # Tests run without root's capabilities. `privileges` restores them for this block.
        with privileges():
            return run(*self._command_prefix, *command, **options)

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Like `run`, but return the running process, with pipes for stdin and stdout."""
        with privileges():
            return subprocess.Popen(
                [*self._command_prefix, *command],
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )

    def load(self, image: str) -> None:
        """Load an image from the local Docker engine into the cluster."""
        if self._directory:
            self.run(*_SCRIPT, "load", str(self._directory), image)
        else:
            self.run(*shlex.split(os.environ["KUBE_LOAD"]), image, cwd=USER_DIRECTORY)

    def provide_volumes(self) -> None:
        """Create enough free volumes for a test. External clusters provision them on demand."""
        if self._directory:
            phases = self.run("kubectl", "get", "pv", "-o", "jsonpath={..status.phase}")
            if phases.split().count("Available") < _MAX_VOLUMES_PER_TEST:
                self.run(*_SCRIPT, "volumes", str(self._directory))

    def node_address(self) -> str:
        path = "jsonpath={.items[0].status.addresses[?(@.type=='InternalIP')].address}"
        return self.run("kubectl", "get", "nodes", "-o", path).split()[0]


@contextmanager
def select_cluster() -> Iterator[Cluster]:
    """Yield the cluster that KUBE_CLUSTER selects, or raise `MissingPrerequisiteError`."""
    choice = os.environ.get("KUBE_CLUSTER", "")
    if choice == "kubeconfig":
        if not os.environ.get("KUBE_LOAD"):
            raise MissingPrerequisiteError(
                "set KUBE_LOAD to a command such as 'kind load docker-image'"
            )
        yield Cluster(None)
    elif choice:
        if not (USER_DIRECTORY / choice / "run").exists():
            raise MissingPrerequisiteError(
                f"no cluster runs in {choice}: sh {_SCRIPT[1]} up {choice}"
            )
        yield Cluster((USER_DIRECTORY / choice).resolve())
    else:
        with temporary_cluster() as directory:
            yield Cluster(directory)


def check_machine(**variables: str) -> None:
    """Raise `MissingPrerequisiteError` if this machine cannot run cluster.sh."""
    environment = {**os.environ, **variables}
    result = subprocess.run([*_SCRIPT, "check"], capture_output=True, text=True, env=environment)
    if result.returncode:
        raise MissingPrerequisiteError(result.stderr.strip())


@contextmanager
def temporary_cluster(**variables: str) -> Iterator[Path]:
    """Start a cluster with these environment variables, and yield its state directory.

    cluster.sh stops the cluster when its stdin closes, so it cleans up even if pytest is killed.
    """
    check_machine(**variables)
    directory = Path(tempfile.mkdtemp(prefix="dkv-kubernetes-"))
    with privileges():
        script = subprocess.Popen(
            [*_SCRIPT, "hold", directory],
            start_new_session=True,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
    with script:
        assert script.stdout is not None
        assert script.stdout.readline() == "up\n", f"Kubernetes did not start: see {directory}/log"
        yield directory
    assert script.returncode == 0, f"Kubernetes did not stop: sh {_SCRIPT[1]} down {directory}"
    with privileges():
        shutil.rmtree(directory)

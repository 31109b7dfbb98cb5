"""The Kubernetes that the tests use. KUBE_CLUSTER chooses it:

not set      one that is started for this run, and ended after it
a folder     the one that `cluster.sh up FOLDER` has started
kubeconfig   the one that KUBECONFIG names; KUBE_LOAD is the command that gives it an image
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

from tests.support.privileges import privileges
from tests.system.compose.project import Missing, run

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
_SCRIPT = ("sh", str(HERE / "cluster.sh"))
_VOLUMES_OF_A_TEST_MAX = 10


class Cluster:
    """`directory` is that of cluster.sh, or None for the cluster that KUBECONFIG names."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._enter = [str(directory / "run")] if directory else []
        path = os.pathsep.join(filter(None, (os.environ.get("KUBE_BIN"), os.environ["PATH"])))
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("DKVCTL_")}
        self._environment = {**inherited, "PATH": path}
        if absent := [name for name in ("kubectl", "helm") if not shutil.which(name, path=path)]:
            raise Missing(f"install {' and '.join(absent)}, or name their folder in KUBE_BIN")

    def run(self, *command: str, **options: Any) -> str:
        """Run a program outside the cluster that can reach it. Returns its standard output."""
        with privileges():
            return run(*self._enter, *command, env=self._environment, **options)

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Start such a program, with pipes as its standard input and output."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with privileges():
            return subprocess.Popen([*self._enter, *command], env=self._environment, **pipes)

    def load(self, image: str) -> None:
        """Give the cluster an image that Docker has."""
        if self._directory:
            self.run(*_SCRIPT, "load", str(self._directory), image)
        else:
            self.run(*shlex.split(os.environ["KUBE_LOAD"]), image)

    def provide_volumes(self) -> None:
        """Make sure that a test finds enough volumes. Other clusters make them on demand."""
        if self._directory:
            phases = self.run("kubectl", "get", "pv", "-o", "jsonpath={..status.phase}")
            if phases.split().count("Available") < _VOLUMES_OF_A_TEST_MAX:
                self.run(*_SCRIPT, "volumes", str(self._directory))

    def node_address(self) -> str:
        path = "jsonpath={.items[0].status.addresses[?(@.type=='InternalIP')].address}"
        return self.run("kubectl", "get", "nodes", "-o", path).split()[0]


@contextmanager
def chosen_cluster() -> Iterator[Cluster]:
    """Raises `Missing` with what to do if this machine cannot provide the cluster."""
    choice = os.environ.get("KUBE_CLUSTER", "")
    if choice == "kubeconfig":
        if not os.environ.get("KUBE_LOAD"):
            raise Missing("set KUBE_LOAD to a command such as 'kind load docker-image'")
        yield Cluster(None)
    elif choice:
        if not Path(choice, "run").exists():
            raise Missing(f"no cluster runs in {choice}: sh {_SCRIPT[1]} up {choice}")
        yield Cluster(Path(choice).resolve())
    else:
        with started() as directory:
            yield Cluster(directory)


def check_machine(**variables: str) -> None:
    """Raise `Missing` if this machine lacks something that cluster.sh needs."""
    environment = {**os.environ, **variables}
    checked = subprocess.run([*_SCRIPT, "check"], capture_output=True, text=True, env=environment)
    if checked.returncode:
        raise Missing(checked.stderr.strip())


@contextmanager
def started(**variables: str) -> Iterator[Path]:
    """Run cluster.sh with these variables, and yield its folder.

    The script ends the cluster when its input ends, so also if this process is killed.
    """
    check_machine(**variables)
    directory = Path(tempfile.mkdtemp(prefix="dkv-kubernetes-"))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with privileges():
        script = subprocess.Popen(
            [*_SCRIPT, "hold", directory],
            start_new_session=True,
            env=os.environ | variables,
            **pipes,
        )
    with script:
        assert script.stdout.readline() == "up\n", f"Kubernetes did not start: see {directory}/log"
        yield directory
    assert script.returncode == 0, f"Kubernetes did not end: sh {_SCRIPT[1]} down {directory}"
    with privileges():
        shutil.rmtree(directory)

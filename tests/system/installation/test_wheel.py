"""Builds the wheel from the source distribution, and uses it in a fresh virtual environment."""

import os
import shutil
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.processes.ports import free_ports

# The tests run nightly, because pip downloads the dependencies.
pytestmark = pytest.mark.nightly

_ROOT = Path(__file__).parents[3]
_PROGRAM = """
from dkv.testing import MemoryCluster

with MemoryCluster() as cluster, cluster.client() as kv:
    print(kv.put("k", "v").mod_revision > 0)
"""


def _run(directory: Path, *command: str | Path, check: bool = True) -> str:
    """Run a command with `directory` as its working directory and PYTHONPATH, and return stdout."""
    result = subprocess.run(
        command, cwd=directory, env=_environment(directory), capture_output=True, text=True
    )
    assert not check or result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def _environment(directory: Path) -> dict[str, str]:
    return os.environ | {
        "PYTHONPATH": str(directory),
        "XDG_CONFIG_HOME": str(directory / "config"),
    }


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A user's project directory, with the wheel installed in `env/`.

    It contains modules named `actors` and `cli`, like directories of dkv's repository. They must
    not shadow anything that dkv imports.
    """
    source = tmp_path_factory.mktemp("source")
    directory = tmp_path_factory.mktemp("user")
    for name in ("dkv", "actors", "services", "cli"):
        shutil.copytree(_ROOT / name, source / name)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(_ROOT / name, source)
    installer = ("env", "-u", "XDG_CONFIG_HOME", sys.executable)  # pip needs its own settings.
    pip = (*installer, "-m", "pip")
    _run(directory, *installer, "-m", "build", "--outdir", directory, source)
    _run(directory, sys.executable, "-m", "venv", "--without-pip", "env")
    _run(directory, *pip, "--python", "env/bin/python", "install", *directory.glob("*.whl"))
    for name in ("actors", "services", "cli"):
        (directory / f"{name}.py").write_text(
            "raise SystemExit('dkv has loaded a file of the user')"
        )
    return directory


def test_wheel_contains_four_packages_and_their_data_files(project: Path) -> None:
    (wheel,) = project.glob("*.whl")
    names = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    assert {name.partition("/")[0] for name in names} == {
        "dkv",
        "dkv_actors",
        "dkv_services",
        "dkv_cli",
    }
    assert {"dkv/py.typed", "dkv_services/dashboard/page/index.html"} <= names


def test_memory_cluster_works_when_installed(project: Path) -> None:
    assert _run(project, "env/bin/python", "-c", _PROGRAM) == "True\n"


def test_mypy_finds_client_type_annotations(project: Path) -> None:
    (project / "program.py").write_text(_PROGRAM + "    kv.put('k', 1)\n")
    mypy = (sys.executable, "-m", "mypy", "--strict", "--python-executable", "env/bin/python")
    pytest.importorskip("mypy")
    errors = [
        line
        for line in _run(project, *mypy, "program.py", check=False).splitlines()
        if "error:" in line
    ]
    assert len(errors) == 1, errors
    assert 'Argument 2 to "put"' in errors[0]


def test_dkv_and_dkvctl_work_when_installed(project: Path) -> None:
    # The three nodes use consecutive ports, starting at each of these two.
    peer_port, client_port = free_ports(6)[::3]
    command = ("env/bin/dkv", "local", f"--peer-port={peer_port}", f"--client-port={client_port}")
    popen_options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(
        command, cwd=project, env=_environment(project), **popen_options
    ) as process:
        try:
            assert any("The cluster is ready" in line for line in process.stdout or ())
            _run(project, "env/bin/dkvctl", "put", "k", "v")
            assert _run(project, "env/bin/dkvctl", "get", "k").strip() == "v"
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate()

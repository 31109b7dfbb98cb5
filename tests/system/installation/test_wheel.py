"""The wheel, as a user installs it: in a new virtual environment, beside files of their own.

It is built from the source archive.
"""

import os
import shutil
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.processes.ports import free_ports

pytestmark = pytest.mark.long  # pip asks an index for the dependencies

_ROOT = Path(__file__).parents[3]
_PROGRAM = """
from dkv.testing import MemoryCluster

with MemoryCluster() as cluster, cluster.client() as kv:
    print(kv.put("k", "v").revision > 0)
"""


def _run(directory: Path, *command: str | Path, check: bool = True) -> str:
    """Run a command in the user's folder, which is also first on Python's path."""
    done = subprocess.run(
        command, cwd=directory, env=_environment(directory), capture_output=True, text=True
    )
    assert not check or done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def _environment(directory: Path) -> dict[str, str]:
    others = {name: value for name, value in os.environ.items() if not name.startswith("DKV")}
    return others | {"PYTHONPATH": str(directory), "XDG_CONFIG_HOME": str(directory / "config")}


@pytest.fixture(scope="module")
def user(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A user's folder with `actors.py`, `cli.py`, the wheel, and `env/` with the wheel in it."""
    source = tmp_path_factory.mktemp("source")
    directory = tmp_path_factory.mktemp("user")
    for name in ("dkv", "actors", "cli"):
        shutil.copytree(_ROOT / name, source / name)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(_ROOT / name, source)
    pip = (sys.executable, "-m", "pip")
    _run(directory, sys.executable, "-m", "build", "--outdir", directory, source)
    _run(directory, sys.executable, "-m", "venv", "--without-pip", "env")
    _run(directory, *pip, "--python", "env/bin/python", "install", *directory.glob("*.whl"))
    for name in ("actors", "cli"):
        (directory / f"{name}.py").write_text(
            "raise SystemExit('dkv has loaded a file of the user')"
        )
    return directory


def test_it_installs_three_packages_with_all_their_files(user: Path) -> None:
    (wheel,) = user.glob("*.whl")
    names = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    assert {name.partition("/")[0] for name in names} == {"dkv", "dkv_actors", "dkv_cli"}
    assert {"dkv/py.typed", "dkv/dashboard/page/index.html"} <= names


def test_a_test_can_use_a_cluster_in_memory(user: Path) -> None:
    assert _run(user, "env/bin/python", "-c", _PROGRAM) == "True\n"


def test_mypy_sees_the_types_of_the_client(user: Path) -> None:
    (user / "program.py").write_text(_PROGRAM + "    kv.put('k', 1)\n")
    mypy = (sys.executable, "-m", "mypy", "--strict", "--python-executable", "env/bin/python")
    pytest.importorskip("mypy")
    errors = [x for x in _run(user, *mypy, "program.py", check=False).splitlines() if "error:" in x]
    assert len(errors) == 1, errors
    assert 'Argument 2 to "put"' in errors[0]


def test_both_programs_work(user: Path) -> None:
    peer, client = free_ports(6)[::3]  # three nodes count up from each
    command = ("env/bin/dkv", "local", f"--peer-port={peer}", f"--client-port={client}")
    how = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=user, env=_environment(user), **how) as local:
        try:
            assert any("The cluster is up" in line for line in local.stdout or ())
            _run(user, "env/bin/dkvctl", "put", "k", "v")
            assert _run(user, "env/bin/dkvctl", "get", "k").strip() == "v"
        finally:
            local.send_signal(signal.SIGINT)
            local.communicate()

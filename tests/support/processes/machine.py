"""A simulated machine on which the commands of a guide run as printed.

A machine has its own /etc, /opt, /root, /var/backups and /var/lib, and thus its own users. Commands
run in a root shell in /root, which other users cannot read. Scripts stand in for Python, `pip`
and `systemctl`, and the dkv that they "install" runs from this source tree.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import zmq

from tests.support.host.privileges import privileges
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.project.markdown import ROOT, parse

_PRIVATE_DIRECTORIES = ("etc", "opt", "root", "var/backups", "var/lib")
_PATH = "/opt/bin:/opt/dkv/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PYTHON = f"python3.{sys.version_info.minor}"
_RUN_MODULE = (
    "PYTHONPATH=/opt/source:/opt/source/actors:/opt/source/services:/opt/source/cli:/opt/packages "
    f"exec /opt/python/bin/{PYTHON} -B -P -m"
)
_SCRIPTS = {
    f"bin/{PYTHON}": "mkdir -p /opt/dkv/bin && cp /opt/wheel/* /opt/dkv/bin",
    "bin/systemctl": f'{_RUN_MODULE} tests.support.processes.systemd_unit /opt/run "$@"',
    "wheel/pip": "",
    "wheel/dkv": f'{_RUN_MODULE} dkv_cli.node.main "$@"',
    "wheel/dkvctl": f'{_RUN_MODULE} dkv_cli.ctl.main "$@"',
}


class Step(NamedTuple):
    """A code block whose first line is a comment that says where to run it, such as "On n1"."""

    heading: str
    place: str
    commands: str


def read_steps(page: str) -> list[Step]:
    """Return the steps of a page, given its path under docs/."""
    tokens = parse(ROOT / "docs" / page)
    steps = []
    heading = ""
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            heading = tokens[index + 1].content
        elif token.info == "sh" and token.content.startswith("# "):
            place, _, commands = token.content.removeprefix("# ").partition("\n")
            steps.append(Step(heading, place, commands))
    return steps


def machine_skip_reason() -> str:
    """Return why machines cannot be simulated here, or an empty string if they can."""
    if not (shutil.which("sudo") and shutil.which("useradd")):
        return "the guides need sudo and useradd (packages sudo and passwd)"
    return sandbox_skip_reason()


class Machine:
    """A machine whose files are under `root`, and which is named after that directory.

    Args:
        root: The directory to create.
        programs: Programs on our PATH that the machine needs too.

    Attributes:
        profile: Commands that set up each shell.
    """

    def __init__(self, root: Path, programs: Sequence[str] = ()) -> None:
        self.root = root
        self.name = root.name
        self.profile = f"NAME={self.name}\n"
        self._mounts = {
            "opt/python": Path(sys.base_prefix),
            "opt/packages": Path(zmq.__file__).parents[1],
            "opt/source": ROOT,
        }
        for directory in (*_PRIVATE_DIRECTORIES, *self._mounts, "opt/run"):
            (root / directory).mkdir(parents=True)
        (root / "root").chmod(0o700)
        with privileges():
            subprocess.run(["cp", "-a", "/etc", root], check=True)
        for path, script in _SCRIPTS.items():
            self.write_script(f"/opt/{path}", script)
        for program in programs:
            self.write(f"/opt/bin/{program}", "")
            executable = shutil.which(program)
            assert executable, f"{program} is not installed"
            self._mounts[f"opt/bin/{program}"] = Path(executable)

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        file = self.root / path.removeprefix("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def write_script(self, path: str, commands: str) -> None:
        self.write(path, f"#!/bin/sh -e\n{commands}\n", 0o755)

    def log(self, unit: str) -> str:
        """Return what a unit has printed since it was last started."""
        return (self.root / f"opt/run/{unit}.log").read_text()

    def run(self, commands: str) -> str:
        """Run commands, assert that all of them succeed, and return their output."""
        result = self.attempt(f"set -eu\n{commands}")
        assert result.returncode == 0, f"{self.name} failed to run:\n{commands}\n{result.stdout}"
        return result.stdout

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        """Run commands as a terminal does, which continues after a failure."""
        with privileges():
            result = subprocess.run(
                self._shell(commands),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        print(f"== {self.name}\n{commands}\n{result.stdout}", flush=True)
        return result

    @contextmanager
    def second_terminal(self, commands: str) -> Iterator[None]:
        """Leave a command running during the block, and then press Ctrl-C."""
        with privileges():
            process = subprocess.Popen(
                self._shell(f"exec {commands}"), stdin=subprocess.DEVNULL, start_new_session=True
            )
        with process:
            try:
                yield
            finally:
                with privileges():
                    process.send_signal(signal.SIGINT)

    def close(self) -> None:
        """Kill the units, and delete the files that only root can delete. The logs remain."""
        with privileges():
            for file in self.root.glob("opt/run/*.pid"):
                with suppress(ProcessLookupError):
                    os.killpg(int(file.read_text()), signal.SIGKILL)
            for directory in ("etc", "var"):
                shutil.rmtree(self.root / directory)

    def _shell(self, commands: str) -> list[str]:
        mounts = [f"mount --bind '{source}' {target}" for target, source in self._mounts.items()]
        mounts += [f"mount -c --rbind {path} /{path}" for path in _PRIVATE_DIRECTORIES]
        enter = "; ".join([f"cd '{self.root}'", *mounts, "cd /root", 'exec "$@"'])
        shell = ["env", "-i", "HOME=/root", f"PATH={_PATH}", "bash", "-c", self.profile + commands]
        return ["unshare", "--mount", "sh", "-ec", enter, "sh", *shell]

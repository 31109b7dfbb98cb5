"""A reader's project, which contains the examples of a page and runs its commands as printed."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.processes.local import Local
from tests.support.processes.terminal import DOCS
from tests.support.waiting import wait_until

# The slowest schedule is due once a minute, and the machine may be busy.
_TIMEOUT_S = 180


def requires(*modules: str) -> pytest.MarkDecorator:
    """Skip a test unless the modules are installed, without importing them."""
    missing = ", ".join(module for module in modules if find_spec(module) is None)
    reason = f"not installed: {missing}; run `make frameworks-test`"
    return pytest.mark.skipif(bool(missing), reason=reason)


class Replica:
    """A shell command in its own process group, which stands for a host."""

    def __init__(self, command: str, directory: Path, environment: dict[str, str], log: Path):
        self._log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                ["sh", "-ec", command],
                cwd=directory,
                env=environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        return self._log.read_text()

    def kill_host(self) -> None:
        """Kill all of the replica's processes at once."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def is_gone(self) -> bool:
        """Whether all of the replica's processes have exited."""
        if self.process.poll() is None:
            return False
        states = subprocess.check_output(["ps", "-e", "-o", "pgid=,state="], text=True)
        return not re.search(rf"^ *{self.process.pid} +[^Z ]", states, re.MULTILINE)


class Project(ExitStack):
    """A new Django project with an app called `shop`, to which the examples of pages are added.

    Attributes:
        terminal: Runs the first page's `console` blocks as the cluster's admin.
        environment: The variables of the replicas, which have no access to the admin's context.
        replicas: All replicas that have been started.
    """

    def __init__(self, local: Local, page: str, *other_pages: str) -> None:
        super().__init__()
        self.local = local
        self.directory = local.directory
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.directory),
        }
        self.replicas: list[Replica] = []
        self._text = "".join((DOCS / each).read_text() for each in (page, *other_pages))
        self.run("python -m django startproject mysite . && python manage.py startapp shop")
        self.add_setting('INSTALLED_APPS += ["shop"]')
        self.terminal = self.enter_context(local.terminal(page))
        for other_page in other_pages:
            local.terminal(other_page).close()  # This saves the page's programs.

    def add_setting(self, line: str) -> None:
        with (self.directory / "mysite/settings.py").open("a") as settings:
            print(line, file=settings)

    def block(self, text: str) -> str:
        """Return the one `sh` or `text` block that contains `text`."""
        blocks: list[str] = re.findall(r"```(?:sh|text)\n(.*?)\n```", self._text, re.DOTALL)
        (block,) = (block for block in blocks if text in block)
        return block

    def spawn(self, script: str, **variables: str) -> Replica:
        """Start a shell script in the background."""
        log = self.directory / f"replica-{len(self.replicas)}.log"
        replica = Replica(script, self.directory, self.environment | variables, log)
        self.replicas.append(replica)
        self.callback(lambda: print(f"$ {script}\n{replica.output}"))
        self.callback(replica.kill_host)
        return replica

    def start(self, command: str, **variables: str) -> Replica:
        """Start one command in place of the shell, so that `Replica.process` is that command."""
        return self.spawn(f"exec env {command}", **variables)

    def run(self, script: str) -> str:
        """Run a shell script, which must succeed, and return its output."""
        replica = self.spawn(script)
        assert replica.process.wait(_TIMEOUT_S) == 0, replica.output
        return replica.output


def eventually[T](condition: Callable[[], T | None], description: str) -> T:
    """Wait until `condition` returns a true value, for long enough that a schedule is due."""
    return wait_until(condition, description, timeout_s=_TIMEOUT_S, interval_s=0.1)

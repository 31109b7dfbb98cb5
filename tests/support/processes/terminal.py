"""A reader who types the commands of a page, and compares what they print with the page."""

import re
import shlex
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

DOCS = Path(__file__).parents[3] / "docs"
# A command with its continued lines, and the output that follows it.
STEP = re.compile(r"^\$ ((?:.*\\\n)*.*\n)((?:[^$].*\n)*)", re.MULTILINE)


class Terminal(ExitStack):
    """Saves the page's Python programs in `directory`. `steps` are the commands that are not typed
    yet, each with the lines that the page shows after it."""

    def __init__(self, page: str, directory: Path, environment: dict[str, str]) -> None:
        super().__init__()
        text = (DOCS / page).read_text()
        for program in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
            (directory / program.split()[1]).write_text(program)
        self.steps = [
            (command.strip(), shown.splitlines())
            for block in re.findall(r"```console\n(.*?)```", text, re.DOTALL)
            for command, shown in STEP.findall(block)
        ]
        self._directory = directory
        self._environment = {k: v for k, v in environment.items() if not k.startswith("DKV")} | {
            "PATH": f"{Path(sys.executable).parent}:{environment['PATH']}",
            "DKVCTL_TIMEOUT": "60",
        }

    def run_until(self, beginning: str | None = None) -> None:
        """Type the commands before the one that begins so, or all that are left."""
        while self.steps and not (beginning and self.steps[0][0].startswith(beginning)):
            command, shown = self.steps.pop(0)
            process = self._start(["sh", "-ec", command])
            printed = process.communicate()[0].splitlines()
            assert bool(process.returncode) == "".join(shown).startswith("Error"), printed
            assert printed == shown or not shown, command

    def leave_running(self) -> Popen[str]:
        """Type the next command, which does not end, and read the lines that the page shows."""
        command, shown = self.steps.pop(0)
        process = self._start(shlex.split(command))
        assert [process.stdout.readline().rstrip() for _ in shown] == shown
        return process

    def _start(self, words: list[str]) -> Popen[str]:
        process = Popen(
            words, cwd=self._directory, env=self._environment, stdout=PIPE, stderr=STDOUT, text=True
        )
        self.callback(self.enter_context(process).kill)
        return process

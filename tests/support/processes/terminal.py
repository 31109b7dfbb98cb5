"""Runs the commands of a documentation page and compares their output with the page."""

import re
import shlex
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

DOCS = Path(__file__).parents[3] / "docs"
# Matches a "$ command" with its continuation lines, and the output that follows it.
STEP = re.compile(r"^\$ ((?:.*\\\n)*.*\n)((?:[^$].*\n)*)", re.MULTILINE)


class Terminal(ExitStack):
    """A terminal session that follows a page in docs/.

    The page's Python examples are saved in `directory`, under the file name in their first comment.

    Attributes:
        steps: The remaining commands, each with its expected output lines.
        varying_text: A pattern for output that differs between runs, such as times.
    """

    def __init__(self, page: str, directory: Path, environment: dict[str, str]) -> None:
        super().__init__()
        text = (DOCS / page).read_text()
        for program in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
            path = directory / program.split()[1]
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(program)
        self.steps = [
            (command.strip(), expected_output.splitlines())
            for block in re.findall(r"```console\n(.*?)```", text, re.DOTALL)
            for command, expected_output in STEP.findall(block)
        ]
        self.varying_text = ""
        self._directory = directory
        self._environment = environment | {
            "PATH": f"{Path(sys.executable).parent}:{environment['PATH']}",
            "DKVCTL_TIMEOUT": "60s",
        }

    def run_until(self, prefix: str | None = None) -> None:
        """Run the remaining commands, stopping before the first that starts with `prefix`."""
        while self.steps:
            command, expected_output = self.steps[0]
            if prefix and command.startswith(prefix):
                return
            del self.steps[0]
            process = self._start(["sh", "-ec", command])
            output, _ = process.communicate()
            must_fail = any(line.startswith("Error") for line in expected_output)
            assert bool(process.returncode) == must_fail, output
            if expected_output:
                assert self._mask(output.splitlines()) == self._mask(expected_output), command

    def leave_running(self) -> Popen[str]:
        """Start the next command in the background, and check its first lines of output."""
        command, expected_output = self.steps.pop(0)
        process = self._start(shlex.split(command))
        assert process.stdout is not None
        assert [process.stdout.readline().rstrip() for _ in expected_output] == expected_output
        return process

    def _mask(self, lines: list[str]) -> list[str]:
        return [re.sub(self.varying_text, "", line) for line in lines]

    def _start(self, args: list[str]) -> Popen[str]:
        process = Popen(
            args, cwd=self._directory, env=self._environment, stdout=PIPE, stderr=STDOUT, text=True
        )
        self.callback(self.enter_context(process).kill)
        return process

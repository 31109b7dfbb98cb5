"""Runs the process that serves the etcd port: starts it, starts it again when it ends, and ends it.

The child gets one line on its standard input, and must end when that input ends. Its output becomes
lines of the node's log. Two threads do all the waiting, so no other part of the node waits for a
child that hangs, dies or writes without end. A child that stops sending heartbeats is restarted.
"""

import json
import os
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from dkv.host.child_start import HEARTBEAT, HEARTBEAT_S
from dkv.ids import Address
from dkv.limits import SECOND
from dkv.messages.messages import LogLine, Stopped
from dkv_actors.net.credentials import NodeCredentials
from dkv_actors.process.logger import LEVELS

CHILD_NAME = "the etcd port"  # its name in the log, and in `Stopped`
MAX_LINES_PER_PERIOD = 100  # of the child's output in the log, per period; a traceback fits
MAX_LINE_BYTES = 2_048
_PERIOD_S = 10.0
_READ_BYTES = 65_536  # what a pipe holds
_READ_PAUSE_S = 0.02  # so that a flood takes little of the processor
# before a restart; it doubles while runs are short
_PAUSE_S_MIN = 0.1
_PAUSE_S_MAX = 10.0
_SHORT_RUN_S = 5.0
_GRACE_S = 3.0
_MISSED_HEARTBEATS_MAX = 15
_MISSED_AT_START_MAX = 120  # loading the program can be slow on a busy machine


class ChildSpec(NamedTuple):
    """`module` is the child's program, and `first_line` returns its input. It listens at `listen`.
    `warning` is logged once, unless it is empty."""

    module: str
    encode_config: Callable[[NodeCredentials], bytes]
    listen: Address
    warning: str = ""


class ChildSupervisor(threading.Thread):
    """The thread that keeps the child running. It reports log lines, and `Stopped` as the last."""

    def __init__(
        self, module: str, line: bytes, report: Callable[[LogLine | Stopped], None]
    ) -> None:
        super().__init__(name="child", daemon=True)
        self.restarts = 0
        self._module = module
        self._report = report
        self._line: bytes | None = line  # of the child that shall run; None: none shall
        self._changed = threading.Condition()
        self._output = OutputForwarder(report)
        self._is_output_open = False
        self._expect_heartbeat()

    def configure(self, line: bytes | None) -> None:
        """Replace the child, unless it has got this line. None ends it for good. Does not wait."""
        with self._changed:
            self._line = line
            self._changed.notify()

    def run(self) -> None:
        pause_s = _PAUSE_S_MIN
        while (line := self._line) is not None:
            began_s = time.monotonic()
            how = self._run_once(line)
            if self._line == line:
                if time.monotonic() - began_s >= _SHORT_RUN_S:
                    pause_s = _PAUSE_S_MIN
                self.restarts += 1
                self._say(f"{CHILD_NAME} {how}; it starts again in {pause_s:g} s")
                with self._changed:
                    self._changed.wait_for(lambda: self._line != line, pause_s)
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        self._report(Stopped(CHILD_NAME))

    def _run_once(self, line: bytes) -> str:
        """Run a child until it ends or is not wanted any more. Returns how it has ended."""
        try:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "dkv.host.child_start", self._module],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C reaches only the node, which stops in order
                env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")},
            )
        except OSError as error:
            return f"could not start ({error.strerror})"
        assert process.stdin is not None
        self._is_output_open = True
        reader = threading.Thread(
            target=self._read, args=(process,), name="child_output", daemon=True
        )
        with process.stdin:
            reader.start()
            with suppress(BrokenPipeError):
                process.stdin.write(line)
            with self._changed:
                self._changed.wait_for(lambda: self._line != line or not self._is_output_open)
        try:
            code = process.wait(_GRACE_S)
        except subprocess.TimeoutExpired:
            self._say(f"{CHILD_NAME} did not end within {_GRACE_S:g} s, and is killed")
            process.kill()
            code = process.wait()
        reader.join()
        return f"died of signal {-code}" if code < 0 else f"ended with exit code {code}"

    def _expect_heartbeat(self) -> None:
        self.heartbeat_due_us = int((time.monotonic() + HEARTBEAT_S) * SECOND)

    def _await_output(self, process: subprocess.Popen[bytes], missed_max: int) -> None:
        """Wait until the child writes or exits. Kill it if it misses this many heartbeats."""
        assert process.stdout is not None
        output = select.poll()
        output.register(process.stdout, select.POLLIN)
        # Many short waits, because one long wait would also expire while the machine is paused.
        if not any(output.poll(HEARTBEAT_S * 1_000) for _ in range(missed_max)):
            self._say(
                f"{CHILD_NAME} has not responded for {missed_max * HEARTBEAT_S:g} s; killing it"
            )
            process.kill()

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        missed_max = _MISSED_AT_START_MAX
        with process.stdout as pipe:
            while True:
                self._await_output(process, missed_max)
                data = pipe.read(_READ_BYTES)
                if not data:
                    break
                if HEARTBEAT in data:
                    missed_max = _MISSED_HEARTBEATS_MAX
                    self._expect_heartbeat()
                self._output.feed(data.replace(HEARTBEAT, b""), time.monotonic())
                time.sleep(_READ_PAUSE_S)
        self._output.flush(time.monotonic())
        with self._changed:
            self._is_output_open = False
            self._changed.notify()

    def _say(self, message: str) -> None:
        self._report(LogLine("warning", "etcd", message))


class OutputForwarder:
    """Makes log lines of the child's output. A line is `[severity, message]` in JSON, or any other
    text, which counts as a warning. Long lines are cut, and too many are left out."""

    def __init__(self, report: Callable[[LogLine], None]) -> None:
        self._report = report
        self._unfinished = b""
        self._room = 0
        self._period_ends_s = 0.0

    def feed(self, data: bytes, now_s: float) -> None:
        if now_s >= self._period_ends_s:
            self._room = MAX_LINES_PER_PERIOD
            self._period_ends_s = now_s + _PERIOD_S
        whole, _, rest = (self._unfinished + data).rpartition(b"\n")
        self._unfinished = rest[:MAX_LINE_BYTES]
        if not whole or self._room < 0:
            return
        lines = whole.split(b"\n", self._room)
        for line in lines[: self._room]:
            self._report(_log_line(line[:MAX_LINE_BYTES].decode(errors="replace")))
        self._room -= len(lines)
        if self._room < 0:
            message = (
                f"{CHILD_NAME} writes too much: its lines are left out for up to {_PERIOD_S:g} s"
            )
            self._report(LogLine("warning", "etcd", message))

    def flush(self, now_s: float) -> None:
        """The child has ended, perhaps within a line."""
        self.feed(b"\n", now_s)


def _log_line(text: str) -> LogLine:
    with suppress(ValueError, RecursionError):
        match json.loads(text):
            case [str(severity), str(message)] if severity in LEVELS:
                return LogLine(severity, "etcd", message)
    return LogLine("warning", "etcd", text)

"""Supervises the etcd port's process.

The child reads one line of configuration from its standard input, and must exit at EOF. Its output
is forwarded to the node's log. A child that exits or stops sending heartbeats is restarted.

Two dedicated threads do all the waiting, so a child that hangs, crashes or floods its output cannot
block the rest of the node.
"""

import json
import os
import re
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from dkv._host.child_start import HEARTBEAT, HEARTBEAT_S
from dkv._host.parent_death import ParentWatchdog
from dkv._ids import Address
from dkv._limits import SECOND
from dkv_actors.core.messages.messages import LogLine, Stopped
from dkv_actors.runtime.etcd_port.call_stats import REPORT_PREFIX, MethodStats
from dkv_actors.runtime.etcd_port.version import DEFAULT_VERSION
from dkv_actors.runtime.logger import LEVELS
from dkv_actors.runtime.net.certificate_usage import MAX_REPORT_BYTES, UsageReport
from dkv_actors.runtime.net.credentials import NodeCredentials

CHILD_NAME = "the etcd port"  # Used in error messages and in the `Stopped` message.
_PROCESS_NAME = "the etcd API process"
MAX_LINES_PER_PERIOD = 100  # Rate limit for the child's output. A traceback fits within it.
MAX_LINE_BYTES = 2_048
_PERIOD_S = 10.0
_READ_BYTES = 65_536  # The capacity of a pipe.
_READ_PAUSE_S = 0.02  # Limits the CPU time that a flood of output can consume.
# The delay before a restart doubles as long as the child keeps exiting within _SHORT_RUN_S.
_MIN_BACKOFF_S = 0.1
_MAX_BACKOFF_S = 10.0
_SHORT_RUN_S = 5.0
_GRACE_S = 3.0  # How long the child may take to exit before it is killed.
_MAX_MISSED_HEARTBEATS = 15
_MAX_MISSED_AT_STARTUP = 120  # Starting Python can be slow on a busy machine.
_CALL_STATS_LINE = re.compile(REPORT_PREFIX + rb"([^\n]{0,%d})\n" % MAX_LINE_BYTES)


class ChildSpec(NamedTuple):
    """How to run the child process.

    Attributes:
        module: The Python module to run.
        encode_config: Returns the line for the child's standard input.
        listen: The addresses that the child listens on.
        warning: A warning to log once at startup, or "".
        version: The etcd version that the child reports.
        has_shared_user: Whether all client certificates act as one user.
    """

    module: str
    encode_config: Callable[[NodeCredentials], bytes]
    listen: tuple[Address, ...]
    warning: str = ""
    version: str = DEFAULT_VERSION
    has_shared_user: bool = False


class ChildSupervisor(threading.Thread):
    """The thread that keeps the child running.

    Args:
        module: The Python module to run.
        config: The line for the child's standard input.
        report: Receives log lines and, finally, `Stopped`.

    Attributes:
        restarts: How often the child has failed.
        pid: The ID of the child's process, if it is running.
        heartbeat_due_us: The monotonic time at which the next heartbeat is expected.
    """

    def __init__(
        self, module: str, config: bytes, report: Callable[[LogLine | Stopped], None]
    ) -> None:
        super().__init__(name="child", daemon=True)
        self.restarts = 0
        self.pid: int | None = None
        self._module = module
        self._report = report
        self._config: bytes | None = config  # None means that the child should stop.
        self._changed = threading.Condition()
        self._output = OutputForwarder(report)
        self._is_output_open = False
        self._expect_heartbeat()

    @property
    def certificates(self) -> UsageReport | None:
        """The running child's latest report on its certificates, if any. Thread-safe."""
        return self._output.certificates

    @property
    def call_stats(self) -> list[MethodStats]:
        """The running child's call statistics as of its last heartbeat. Thread-safe."""
        return list(self._output.call_stats.copy().values())

    def configure(self, config: bytes | None) -> None:
        """Restart the child if `config` has changed, or stop it if None. Does not block."""
        with self._changed:
            self._config = config
            self._changed.notify()

    def run(self) -> None:
        """Run the child until it is stopped, restarting it with exponential backoff."""
        backoff_s = _MIN_BACKOFF_S
        while (config := self._config) is not None:
            start_s = time.monotonic()
            outcome = self._run_once(config)
            if self._config == config:
                if time.monotonic() - start_s >= _SHORT_RUN_S:
                    backoff_s = _MIN_BACKOFF_S
                self.restarts += 1
                self._warn(f"{_PROCESS_NAME} {outcome}; restarting it in {backoff_s:g}s")
                with self._changed:
                    self._changed.wait_for(lambda: self._config != config, backoff_s)
                backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)
        self._report(Stopped(CHILD_NAME))

    def _run_once(self, config: bytes) -> str:
        """Run one child until it exits or the configuration changes, and describe how it exited."""
        try:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "dkv._host.child_start", self._module],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C reaches only the node, which then stops the child.
                env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")},
            )
        except OSError as error:
            return f"failed to start ({error.strerror})"
        self.pid = process.pid
        watchdog = ParentWatchdog()
        watchdog.register(process.pid)
        assert process.stdin is not None
        self._is_output_open = True
        reader = threading.Thread(
            target=self._read, args=(process,), name="child_output", daemon=True
        )
        with process.stdin:
            reader.start()
            with suppress(BrokenPipeError):
                process.stdin.write(config)
            with self._changed:
                self._changed.wait_for(lambda: self._config != config or not self._is_output_open)
        try:
            code = process.wait(_GRACE_S)
        except subprocess.TimeoutExpired:
            self._warn(f"{_PROCESS_NAME} did not exit within {_GRACE_S:g}s; killing it")
            process.kill()
            code = process.wait()
        self.pid = None
        watchdog.close()
        reader.join()
        return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"

    def _expect_heartbeat(self) -> None:
        self.heartbeat_due_us = int((time.monotonic() + HEARTBEAT_S) * SECOND)

    def _await_output(self, process: subprocess.Popen[bytes], max_missed: int) -> None:
        """Wait until the child writes or exits. Kill it if it misses this many heartbeats."""
        assert process.stdout is not None
        output = select.poll()
        output.register(process.stdout, select.POLLIN)
        # Use many short waits. If the whole machine is paused, one long wait could expire and get a
        # healthy child killed. This way, a pause counts as only one missed heartbeat.
        if not any(output.poll(HEARTBEAT_S * 1_000) for _ in range(max_missed)):
            self._warn(
                f"{_PROCESS_NAME} has not responded for {max_missed * HEARTBEAT_S:g}s; killing it"
            )
            process.kill()

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        max_missed = _MAX_MISSED_AT_STARTUP
        with process.stdout as pipe:
            while True:
                self._await_output(process, max_missed)
                data = pipe.read(_READ_BYTES)
                if not data:
                    break
                if HEARTBEAT in data:
                    max_missed = _MAX_MISSED_HEARTBEATS
                    self._expect_heartbeat()
                self._output.feed(data.replace(HEARTBEAT, b""), time.monotonic())
                time.sleep(_READ_PAUSE_S)
        self._output.flush(time.monotonic())
        with self._changed:
            self._is_output_open = False
            self._changed.notify()

    def _warn(self, message: str) -> None:
        self._report(LogLine(severity="warning", reason="etcd", message=message))


class OutputForwarder:
    """Converts the child's output into log lines.

    A line is either the JSON array `[severity, message]`, or other text, which becomes a warning.
    Long lines are truncated, and lines above the rate limit are dropped.

    Attributes:
        certificates: The last line that was a `UsageReport`. Such lines are not logged.
        call_stats: The last reported statistics of each method, by path. These lines are neither
            logged nor rate-limited.
    """

    def __init__(self, report: Callable[[LogLine], None]) -> None:
        self._report = report
        self.certificates: UsageReport | None = None
        self.call_stats: dict[str, MethodStats] = {}
        self._partial_line = b""
        self._remaining_lines = 0
        self._period_end_s = 0.0

    def feed(self, data: bytes, now_s: float) -> None:
        """Forward the complete lines in `data`, and buffer the rest."""
        if now_s >= self._period_end_s:
            self._remaining_lines = MAX_LINES_PER_PERIOD
            self._period_end_s = now_s + _PERIOD_S
        data = _CALL_STATS_LINE.sub(self._take_call_stats, self._partial_line + data)
        complete_lines, _, rest = data.rpartition(b"\n")
        self._partial_line = rest[:MAX_REPORT_BYTES]
        if not complete_lines or self._remaining_lines < 0:
            return
        lines = complete_lines.split(b"\n", self._remaining_lines)
        for line in lines[: self._remaining_lines]:
            self._handle_line(line)
        self._remaining_lines -= len(lines)
        if self._remaining_lines < 0:
            message = (
                f"{_PROCESS_NAME} exceeded the log rate limit; dropping its output for up to "
                f"{_PERIOD_S:g}s"
            )
            self._report(LogLine(severity="warning", reason="etcd", message=message))

    def _take_call_stats(self, line: re.Match[bytes]) -> bytes:
        """Store a line of statistics, and return the text that remains to be logged."""
        try:
            stats = msgspec.json.decode(line[1], type=MethodStats)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return line[0]
        self.call_stats[stats.grpc_path] = stats
        return b""

    def _handle_line(self, line: bytes) -> None:
        try:
            self.certificates = msgspec.json.decode(line, type=UsageReport)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            self._report(_parse_line(line[:MAX_LINE_BYTES].decode(errors="replace")))

    def flush(self, now_s: float) -> None:
        """Forward a final unterminated line after the child has exited."""
        self.feed(b"\n", now_s)
        self.call_stats = {}  # The next child counts from zero.
        self.certificates = None


def _parse_line(text: str) -> LogLine:
    with suppress(ValueError, RecursionError):
        match json.loads(text):
            case [str(severity), str(message)] if severity in LEVELS:
                return LogLine(severity=severity, reason="etcd", message=message)
    return LogLine(severity="warning", reason="etcd", message=text)

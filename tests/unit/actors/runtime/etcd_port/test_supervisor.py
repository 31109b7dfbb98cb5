"""Supervision of the node's child process (the etcd port): restarts, shutdown and output."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue

import pytest

from dkv._host.child_start import HEARTBEAT
from dkv_actors.core.messages.messages import LogLine, Stopped
from dkv_actors.runtime.etcd_port.call_stats import CallStats, MethodStats
from dkv_actors.runtime.etcd_port.supervisor import (
    CHILD_NAME,
    MAX_LINE_BYTES,
    MAX_LINES_PER_PERIOD,
    ChildSupervisor,
    OutputForwarder,
)
from tests.support.host.platforms import linux_only

WAIT_TIMEOUT_S = 30


class Parent:
    """Supervises a child that executes its configuration, one line on stdin, as Python code."""

    def __init__(self) -> None:
        self.reports: SimpleQueue[LogLine | Stopped] = SimpleQueue()

    def start(self, code: str) -> None:
        self.child = ChildSupervisor("exec_stdin", f"{code}\n".encode(), self.reports.put)
        self.child.start()

    def next_log_message(self) -> str:
        line = self.reports.get(timeout=WAIT_TIMEOUT_S)
        assert isinstance(line, LogLine)
        return line.message

    def stop(self) -> list[str]:
        """Stop the child and return the remaining log messages."""
        # Without a configuration, the supervisor stops the child and does not restart it.
        self.child.configure(None)
        lines = []
        while isinstance(line := self.reports.get(timeout=WAIT_TIMEOUT_S), LogLine):
            lines.append(line.message)
        assert line == Stopped(CHILD_NAME)
        return lines


@pytest.fixture
def parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Parent]:
    (tmp_path / "exec_stdin.py").write_text("import os, signal, sys\nexec(input())\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    parent = Parent()
    yield parent
    parent.child.configure(None)
    parent.child.join(WAIT_TIMEOUT_S)


@pytest.mark.ci
def test_exited_child_restarts_with_exponential_backoff(parent: Parent) -> None:
    parent.start("sys.exit(7)")
    for pause in ("0.1", "0.2", "0.4"):
        assert (
            parent.next_log_message()
            == f"the etcd API process exited with code 7; restarting it in {pause}s"
        )
    assert parent.child.restarts >= 3
    parent.stop()


@pytest.mark.ci
def test_only_changed_configuration_restarts_child(parent: Parent) -> None:
    first = "print('first'); sys.stdin.read(); print('finished')"
    parent.start(first)
    assert parent.next_log_message() == "first"
    parent.child.configure(f"{first}\n".encode())
    parent.child.configure(b"print('second'); sys.stdin.read()\n")
    assert [parent.next_log_message(), parent.next_log_message()] == ["finished", "second"]
    assert (parent.stop(), parent.child.restarts) == ([], 0)


def test_child_is_isolated_from_parent_process_state(
    parent: Parent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DKV_INSECURE", "1")
    expressions = (
        "sorted(os.listdir('/dev/fd'))",  # `listdir` itself opens descriptor 3.
        "signal.pthread_sigmask(signal.SIG_BLOCK, ())",
        "os.getsid(0) == os.getpid()",
        "os.getenv('DKV_INSECURE')",
    )
    with open(os.devnull) as file:
        os.set_inheritable(file.fileno(), True)
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        parent.start(f"print({', '.join(expressions)}); sys.stdin.read()")
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        assert parent.next_log_message() == "['0', '1', '2', '3'] set() True None"


@linux_only("the OOM killer")
def test_child_is_killed_first_when_memory_runs_out(parent: Parent) -> None:
    parent.start("print(open('/proc/self/oom_score_adj').read().strip()); sys.stdin.read()")
    assert parent.next_log_message() == "1000"


@pytest.mark.ci  # The child has a grace period of 3 s.
def test_unresponsive_noisy_child_is_rate_limited_and_killed(parent: Parent) -> None:
    parent.start("while True: print(os.getpid())")
    pid = int(parent.next_log_message())
    *lines, rate_limit_warning, killed = parent.stop()
    assert len(lines) == MAX_LINES_PER_PERIOD - 1
    assert "log rate limit" in rate_limit_warning
    assert "did not exit within" in killed
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_output_is_converted_to_log_lines() -> None:
    lines: list[LogLine] = []
    output = OutputForwarder(lines.append)
    for data in (b'["info", "ser', b'ves"]\n["loud", "x"]\n\xff', b"\n", *[b"[" * 999] * 999):
        output.feed(data, 0)
    output.flush(0)
    assert [(line.severity, line.message) for line in lines] == [
        ("info", "serves"),
        ("warning", '["loud", "x"]'),
        ("warning", "\ufffd"),
        ("warning", "[" * MAX_LINE_BYTES),
    ]


def test_rate_limit_warns_once_and_resets_after_period() -> None:
    lines: list[LogLine] = []
    output = OutputForwarder(lines.append)
    output.feed(b"a\n" * MAX_LINES_PER_PERIOD, 0)
    assert len(lines) == MAX_LINES_PER_PERIOD
    for now_s, data in ((1, b"b\nb\n"), (9, b"c\n"), (10, b"d\n")):
        output.feed(data, now_s)
    rate_limit_warning, next_line = lines[MAX_LINES_PER_PERIOD:]
    assert ("log rate limit" in rate_limit_warning.message, next_line.message) == (True, "d")


def test_call_statistics_bypass_the_rate_limit_and_end_with_the_child() -> None:
    calls = CallStats({"KV.Put": MethodStats("/etcdserverpb.KV/Put", "unary")})
    calls.start("KV.Put").finish(14, 0.5)
    report = calls.take_report()
    assert not calls.take_report()
    output = OutputForwarder(lambda _line: None)
    for data in (b"noise\n" * 2 * MAX_LINES_PER_PERIOD, report[:9], report[9:]):
        output.feed(data, 0)
    assert list(output.call_stats.values()) == list(calls)
    output.flush(0)
    assert not output.call_stats


@pytest.mark.ci
def test_child_that_misses_heartbeats_is_killed(
    parent: Parent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv_actors.runtime.etcd_port.supervisor._MAX_MISSED_HEARTBEATS", 1)
    parent.start(f"os.write(1, {HEARTBEAT!r}); sys.stdin.read()")
    assert "the etcd API process has not responded for" in parent.next_log_message()
    assert "the etcd API process was killed by signal 9" in parent.next_log_message()

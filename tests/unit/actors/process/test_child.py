"""The node's child is kept running and ended, whatever it does, and its output is bounded."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue

import pytest

from dkv.messages.messages import LogLine, Stopped
from dkv_actors.process.child import (
    CHILD_NAME,
    MAX_LINE_BYTES,
    MAX_LINES_PER_PERIOD,
    ChildSupervisor,
    OutputForwarder,
)

WAIT_TIMEOUT_S = 30


class Parent:
    """Runs a child that executes its first line."""

    def __init__(self) -> None:
        self.reports: SimpleQueue[LogLine | Stopped] = SimpleQueue()

    def start(self, code: str) -> None:
        self.child = ChildSupervisor("obedient", f"{code}\n".encode(), self.reports.put)
        self.child.start()

    def said(self) -> str:
        line = self.reports.get(timeout=WAIT_TIMEOUT_S)
        assert isinstance(line, LogLine)
        return line.message

    def stop(self) -> list[str]:
        """Returns what was logged until the end."""
        self.child.configure(None)
        lines = []
        while isinstance(line := self.reports.get(timeout=WAIT_TIMEOUT_S), LogLine):
            lines.append(line.message)
        assert line == Stopped(CHILD_NAME)
        return lines


@pytest.fixture
def parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Parent]:
    (tmp_path / "obedient.py").write_text("import os, signal, sys\nexec(input())\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    made = Parent()
    yield made
    made.child.configure(None)
    made.child.join(WAIT_TIMEOUT_S)


def test_a_child_that_ends_is_started_again_after_longer_and_longer_pauses(parent: Parent) -> None:
    parent.start("sys.exit(7)")
    for pause in ("0.1", "0.2", "0.4"):
        assert parent.said() == f"{CHILD_NAME} ended with exit code 7; it starts again in {pause} s"
    assert parent.child.restarts >= 3
    parent.stop()


def test_another_line_replaces_the_child_in_order_and_the_same_does_not(parent: Parent) -> None:
    first = "print('first'); sys.stdin.read(); print('finished')"
    parent.start(first)
    assert parent.said() == "first"
    parent.child.configure(f"{first}\n".encode())
    parent.child.configure(b"print('second'); sys.stdin.read()\n")
    assert [parent.said(), parent.said()] == ["finished", "second"]
    assert (parent.stop(), parent.child.restarts) == ([], 0)


def test_the_child_inherits_no_descriptor_mask_terminal_or_option(
    parent: Parent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DKV_INSECURE", "1")
    facts = (
        "sorted(os.listdir('/proc/self/fd'))",  # 3 is the listing's own
        "signal.pthread_sigmask(signal.SIG_BLOCK, ())",
        "os.getsid(0) == os.getpid()",
        "os.getenv('DKV_INSECURE')",
        "open('/proc/self/oom_score_adj').read().strip()",
    )
    with open(os.devnull) as file:
        os.set_inheritable(file.fileno(), True)
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        parent.start(f"print({', '.join(facts)}); sys.stdin.read()")
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        assert parent.said() == "['0', '1', '2', '3'] set() True None 1000"


@pytest.mark.slow  # the child gets 3 s
def test_a_child_that_floods_and_ignores_its_input_is_cut_short_and_killed(parent: Parent) -> None:
    parent.start("while True: print(os.getpid())")
    pid = int(parent.said())
    *lines, flood, killed = parent.stop()
    assert len(lines) == MAX_LINES_PER_PERIOD - 1
    assert "writes too much" in flood
    assert "is killed" in killed
    assert not Path(f"/proc/{pid}").exists()


def test_output_becomes_lines_of_the_log() -> None:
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


def test_a_flood_is_reported_once_and_the_next_period_is_heard_again() -> None:
    lines: list[LogLine] = []
    output = OutputForwarder(lines.append)
    output.feed(b"a\n" * MAX_LINES_PER_PERIOD, 0)
    assert len(lines) == MAX_LINES_PER_PERIOD
    for now_s, data in ((1, b"b\nb\n"), (9, b"c\n"), (10, b"d\n")):
        output.feed(data, now_s)
    flood, heard = lines[MAX_LINES_PER_PERIOD:]
    assert ("writes too much" in flood.message, heard.message) == (True, "d")

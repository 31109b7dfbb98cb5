"""`dkvctl watch` writing to a pipe, and running a command for each event.

The `start` fixture runs `dkvctl` in the background, optionally with a shell script as its command.

`finish` optionally sends a signal, checks the exit code, and returns the remaining output.
"""

import json
import os
from pathlib import Path
from select import select
from signal import SIGCONT, SIGINT, SIGKILL, SIGSTOP, SIGTERM, SIGUSR2

import pytest

from dkv.client import Client, Do
from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit
from tests.support.host.platforms import linux_only
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.cli.background import Start, signal_printer


@pytest.mark.parametrize("output_format", ["jsonl", "raw"])
def test_watch_flushes_each_event_and_exits_when_the_pipe_closes(
    start: Start, kv: Client, output_format: str
) -> None:
    kv.put("k", "first")
    watch = start(f"watch k --initial -o {output_format}")
    assert "first" in watch.read_line()
    kv.put("k", "second")
    assert "second" in watch.read_line()
    assert watch.process.stdout is not None
    watch.process.stdout.close()
    assert watch.finish(Exit.OK) == ""


@pytest.mark.parametrize("signum", [SIGINT, SIGTERM], ids=lambda signum: signum.name)
def test_signal_interrupts_a_watch_blocked_on_a_full_pipe(
    start: Start, kv: Client, signum: int
) -> None:
    kv.txn(then=[Do.put(f"k/{index}", "v" * 2_000) for index in range(100)])
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        watch = start("watch --prefix k/ --initial -o raw", preexec=lambda: os.dup2(writer, 1))
        wait_until(lambda: not select([], [writer], [], 0)[1], "the pipe is full")
        watch.finish(Exit.INTERRUPTED, signum)


@pytest.mark.parametrize("command", ["watch --prefix a/ --initial", "elect a --observe", "lock a"])
def test_waiting_command_reports_an_outage(
    start: Start, kv: Client, memory: MemoryCluster, command: str
) -> None:
    kv.lock("a", ttl=600).acquire()
    waiter = start(command)
    if command.startswith("lock"):
        wait_until(lambda: kv.count("a/") == 2, "the command has joined the queue")
    else:
        waiter.read_line()
    memory.close()
    stderr = waiter.process.stderr
    assert stderr is not None
    wait_until(
        lambda: select([stderr], [], [], 0)[0] and b"cluster is unavailable" in stderr.readline(),
        "the command names the cause",
    )


def test_command_runs_for_each_event_even_if_it_fails(start: Start, kv: Client) -> None:
    kv.put(b"k\0", b"large" * 100_000)
    kv.put("k $(x)", "v")
    kv.delete("k $(x)")
    script = (
        'printf "%s\n" "$DKV_MOD_REVISION $DKV_EVENT $DKV_KEY $DKV_KEY_HEX $(head -c 5)"; exit 3'
    )
    lines = start("watch --prefix k --revision 1 --limit 3", script).finish(Exit.OK).splitlines()
    assert lines[:3] == [
        r"2 put k\x00 6b00 large",
        "3 put k $(x) 6b2024287829 v",
        "4 delete k $(x) 6b2024287829 ",
    ]
    assert lines[3] == r'sh exited with code 3 while handling key "k\x00" at revision 2'


def test_command_receives_event_metadata_in_its_environment(start: Start, kv: Client) -> None:
    lease = kv.lease_grant(600)
    kv.put("a", "1")
    kv.txn(then=[Do.put("a", "2"), Do.put("b", "1", lease=lease)])
    script = "echo $DKV_KEY $DKV_LAST $DKV_CREATE_REVISION $DKV_KEY_VERSION $DKV_LEASE"
    output = start("watch --prefix '' --revision 3 --limit 2", script).finish(Exit.OK)
    assert output.splitlines() == ["a 0 2 2", f"b 1 3 1 {lease:x}"]


@pytest.mark.parametrize("keys", [0, 40])
def test_batch_groups_initial_keys_and_coalesces_later_changes(
    start: Start, kv: Client, tmp_path: Path, keys: int
) -> None:
    for index in range(keys):
        kv.put(f"k/{index:02}", "first")
    # Each run of the command blocks until the test writes to this FIFO.
    os.mkfifo(tmp_path / "go")
    watch = start("watch --prefix k/ --initial --prev-kv --batch", "cat; echo end; cat go")

    def next_run() -> list[tuple[str, str | None, str | None]]:
        """Return the key, previous value and value of each event passed to the next run."""
        events = map(json.loads, iter(watch.read_line, "end"))
        return [(e["key"], e["prev_kv"] and e["prev_kv"]["value"], e["value"]) for e in events]

    assert next_run() == [(f"k/{index:02}", None, "first") for index in range(keys)]
    for index in range(1, 41):
        kv.txn(then=[Do.put("k/a", str(index)), Do.put("k/b", str(index))])
    last_value = None
    runs = 0
    while last_value != "40":  # The last revisions may arrive only after a run has started.
        (tmp_path / "go").write_text("")
        changes = next_run()
        runs += 1
        _key, _previous, value = changes[0]
        assert changes == [(key, last_value, value) for key in ("k/a", "k/b")]
        last_value = value
    assert runs <= 3
    watch.finish(Exit.INTERRUPTED, SIGTERM)


@pytest.mark.parametrize("signum", [SIGTERM, SIGKILL], ids=lambda signum: signum.name)
def test_command_and_its_children_exit_with_the_watch(
    start: Start, kv: Client, signum: int
) -> None:
    kv.put("k", "v\n")
    watch = start("watch k --initial", "sleep 200 & cat; wait")
    assert watch.read_line() == "v"
    watch.finish(Exit.INTERRUPTED if signum == SIGTERM else -SIGKILL, signum)


@linux_only("adopting orphans")
def test_children_are_killed_if_the_command_exits_first(start: Start, kv: Client) -> None:
    """Background children ignore Ctrl-C, so `dkvctl` must kill them after their parent is gone."""
    kv.put("k", "v")
    watch = start("watch k --initial", "(trap '' INT; echo $$; exec sleep 30) & wait")
    command = Path("/proc", watch.read_line())
    watch.process.send_signal(SIGSTOP)
    os.killpg(watch.process.pid, SIGINT)
    wait_until(lambda: not command.exists(), "the command exits")
    watch.finish(Exit.INTERRUPTED, SIGCONT)


def test_command_receives_a_process_group_signal_once(start: Start, kv: Client) -> None:
    kv.put("k", "v")
    # This command prints the name of each signal that it receives, and exits on SIGUSR2.
    watch = start(f"watch k --initial -- {signal_printer()}")
    watch.read_line()
    os.killpg(watch.process.pid, SIGTERM)
    assert watch.read_line() == "SIGTERM"
    assert "SIG" not in watch.finish(Exit.INTERRUPTED, SIGUSR2)


@pytest.mark.nightly
def test_watch_exits_even_if_the_command_ignores_the_signal(start: Start, kv: Client) -> None:
    kv.put("k", "v")
    watch = start("watch k --initial", "trap '' TERM; echo; sleep 200")
    watch.read_line()
    watch.finish(Exit.INTERRUPTED, SIGTERM)


def test_daemon_started_by_the_command_keeps_running(
    start: Start, kv: Client, tmp_path: Path
) -> None:
    kv.put("k", "v")
    os.mkfifo(tmp_path / "go")
    watch = start("watch k --initial --limit 1", "cat go &")
    assert watch.process.wait(WAIT_TIMEOUT_S) == Exit.OK
    (tmp_path / "go").write_text("still here")
    assert watch.finish(Exit.OK) == "still here"

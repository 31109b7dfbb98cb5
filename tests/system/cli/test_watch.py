"""`dkvctl watch` in pipes, and with a command."""

import json
import os
from pathlib import Path
from select import select
from signal import SIGCONT, SIGINT, SIGKILL, SIGSTOP, SIGTERM, SIGUSR2

import pytest

from dkv.client import Client, Do
from dkv_cli.exit_codes import Exit
from tests.support.waiting import WAIT_TIMEOUT_S
from tests.system.cli.background import Start, signal_printer


@pytest.mark.parametrize("form", ["jsonl", "raw"])
def test_a_pipe_gets_each_event_at_once_and_its_end_ends_the_watch(
    start: Start, kv: Client, form: str
) -> None:
    kv.put("k", "first")
    watch = start(f"watch k --initial -o {form}")
    assert "first" in watch.read_line()
    kv.put("k", "second")
    assert "second" in watch.read_line()
    assert watch.process.stdout is not None
    watch.process.stdout.close()
    assert watch.finish(Exit.DONE) == ""


@pytest.mark.parametrize("number", [SIGINT, SIGTERM], ids=lambda number: number.name)
def test_a_signal_ends_a_watch_whose_pipe_is_full(start: Start, kv: Client, number: int) -> None:
    kv.txn(then=[Do.put(f"k/{index}", "v" * 2_000) for index in range(100)])
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        watch = start("watch --prefix k/ --initial -o raw", preexec=lambda: os.dup2(writer, 1))
        while select([], [writer], [], 0)[1]:
            assert watch.process.poll() is None
        watch.finish(Exit.INTERRUPTED, number)


def test_a_command_runs_for_each_event_even_if_it_fails(start: Start, kv: Client) -> None:
    kv.put(b"k\0", b"large" * 100_000)
    kv.put("k $(x)", "v")
    kv.delete("k $(x)")
    script = 'printf "%s\n" "$DKV_REVISION $DKV_EVENT $DKV_KEY $DKV_KEY_HEX $(head -c 5)"; exit 3'
    lines = start("watch --prefix k --revision 1 --limit 3", script).finish(Exit.DONE).splitlines()
    assert lines[:4] == [
        r"1 put k\x00 6b00 large",
        "2 put k $(x) 6b2024287829 v",
        "3 delete k $(x) 6b2024287829 ",
        r"sh ended with exit code 3 for k\x00, revision 1",
    ]


def test_a_command_learns_all_that_an_event_tells(start: Start, kv: Client) -> None:
    lease = kv.grant(600)
    kv.put("a", "1")
    kv.txn(then=[Do.put("a", "2"), Do.put("b", "1", lease=lease)])
    script = "echo $DKV_KEY $DKV_LAST $DKV_CREATED $DKV_KEY_VERSION $DKV_LEASE"
    told = start("watch --prefix '' --revision 2 --limit 2", script).finish(Exit.DONE)
    assert told.splitlines() == ["a 0 1 2", f"b 1 2 1 {lease:x}"]


@pytest.mark.parametrize("keys", [0, 40])
def test_one_run_has_the_initial_keys_and_one_all_that_changed_during_a_run(
    start: Start, kv: Client, tmp_path: Path, keys: int
) -> None:
    for number in range(keys):
        kv.put(f"k/{number:02}", "first")
    os.mkfifo(tmp_path / "go")
    watch = start("watch --prefix k/ --initial --previous --batch", "cat; echo end; cat go")

    def next_run() -> list[tuple[str, str | None, str | None]]:
        events = map(json.loads, iter(watch.read_line, "end"))
        return [(e["key"], e["previous"] and e["previous"]["value"], e["value"]) for e in events]

    assert next_run() == [(f"k/{number:02}", None, "first") for number in range(keys)]
    for number in range(1, 41):
        kv.txn(then=[Do.put("k/a", str(number)), Do.put("k/b", str(number))])
    seen = None
    runs = 0
    while seen != "40":  # the watch may hear of the last revisions only after the run
        (tmp_path / "go").write_text("")
        changes = next_run()
        runs = runs + 1
        assert changes == [(key, seen, changes[0][2]) for key in ("k/a", "k/b")]
        seen = changes[0][2]
    assert runs <= 3
    watch.finish(Exit.INTERRUPTED, SIGTERM)


@pytest.mark.parametrize("number", [SIGTERM, SIGKILL], ids=lambda number: number.name)
def test_the_command_and_its_children_end_with_the_watch(
    start: Start, kv: Client, number: int
) -> None:
    kv.put("k", "v\n")
    watch = start("watch k --initial", "sleep 200 & cat; wait")
    assert watch.read_line() == "v"
    watch.finish(Exit.INTERRUPTED if number == SIGTERM else -SIGKILL, number)


def test_children_end_also_if_the_command_is_quicker_than_the_watch(
    start: Start, kv: Client
) -> None:
    """Children in the background ignore Ctrl-C. The watch is stopped until the command is gone."""
    kv.put("k", "v")
    watch = start("watch k --initial", "(trap '' INT; echo $$; exec sleep 30) & wait")
    command = Path("/proc", watch.read_line())
    watch.process.send_signal(SIGSTOP)
    os.killpg(watch.process.pid, SIGINT)
    while command.exists():
        os.sched_yield()
    watch.finish(Exit.INTERRUPTED, SIGCONT)


def test_a_command_gets_the_signal_of_its_job_once(start: Start, kv: Client) -> None:
    kv.put("k", "v")
    watch = start(f"watch k --initial -- {signal_printer()}")
    watch.read_line()
    os.killpg(watch.process.pid, SIGTERM)
    assert watch.read_line() == "SIGTERM"
    assert "SIG" not in watch.finish(Exit.INTERRUPTED, SIGUSR2)


def test_a_command_that_ignores_the_signal_does_not_keep_the_watch(
    start: Start, kv: Client
) -> None:
    kv.put("k", "v")
    watch = start("watch k --initial", "trap '' TERM; echo; sleep 200")
    watch.read_line()
    watch.finish(Exit.INTERRUPTED, SIGTERM)


def test_a_service_that_the_command_has_started_runs_on(
    start: Start, kv: Client, tmp_path: Path
) -> None:
    kv.put("k", "v")
    os.mkfifo(tmp_path / "go")
    watch = start("watch k --initial --limit 1", "cat go &")
    assert watch.process.wait(WAIT_TIMEOUT_S) == Exit.DONE
    (tmp_path / "go").write_text("still here")
    assert watch.finish(Exit.DONE) == "still here"

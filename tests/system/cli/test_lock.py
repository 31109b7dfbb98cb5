"""`dkvctl lock` and `dkvctl elect` run a command only while the lock is held.

`dkvctl` starts the command through a guard process, which kills the command and its descendants if
the lock is lost or `dkvctl` dies.

The `start` fixture runs `dkvctl` in the background, optionally with a shell script as its command.
"""

import fcntl
import json
import os
import select
import termios
from pathlib import Path
from signal import (
    SIG_IGN,
    SIGCONT,
    SIGHUP,
    SIGINT,
    SIGKILL,
    SIGSTOP,
    SIGTERM,
    SIGUSR1,
    SIGUSR2,
    Signals,
    signal,
)

import pytest

from dkv._compat.process_identity import describe_process
from dkv.client import Client
from dkv_cli.exit_codes import Exit
from tests.support.host.platforms import linux_only
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.cli.background import Start, signal_printer

# `--grace` is the time between SIGTERM and SIGKILL when the command must be stopped.
LOCK = "lock job --ttl 10m --grace 10ms"  # The long TTL keeps the lock alive on a slow machine.
# This script ignores SIGTERM, leaves an orphan in another session, and prints the guard's pid.
HARD_TO_KILL_SCRIPT = "trap '' TERM; (setsid sh -c \"echo $PPID; exec sleep 200\" &); sleep 200"


def test_command_waits_for_the_lock_and_inherits_token_stdin_and_descriptors(
    start: Start, kv: Client
) -> None:
    reader, writer = os.pipe()
    os.write(writer, b"one\ntwo\n")
    os.close(writer)
    script = f"read a; echo $DKV_LOCK_TOKEN $a $(cat /dev/fd/{reader}); exit 42"
    with kv.lock("job", ttl=600), kv.watch(prefix="job/") as queue:
        error = start(f"{LOCK} --timeout 0", "echo ran").finish(Exit.FAILED)
        assert '"job"' in error
        assert f'"{describe_process()}"' in error
        waiter = start(LOCK, script, stdin=reader, pass_fds=[reader])
        event = queue.next(WAIT_TIMEOUT_S)
    os.close(reader)
    assert event
    assert "(pid " in event.text
    assert waiter.finish(42) == f"{event.mod_revision} one two\n"
    assert [*kv.leases()] == []


def test_standby_says_why_it_waits_without_a_terminal(start: Start, kv: Client) -> None:
    with kv.election("job", ttl=600).lead("first"):
        standby = start("elect job", "echo ran")
        assert standby.process.stderr
        assert select.select([standby.process.stderr], [], [], WAIT_TIMEOUT_S)[0]
        output = standby.finish(Exit.INTERRUPTED, SIGINT)
    assert "waiting for" in output
    assert '"first"' in output


def test_signal_interrupts_a_waiter_and_a_holder_without_a_command(
    start: Start, kv: Client
) -> None:
    holder = start(f"{LOCK} -o jsonl")
    assert json.loads(holder.read_line()) == {"name": "job", "token": 2}
    with kv.watch(prefix="job/") as queue:
        waiter = start(LOCK, "echo ran")
        assert queue.next(WAIT_TIMEOUT_S)
    assert "ran" not in waiter.finish(Exit.INTERRUPTED, SIGTERM)
    holder.finish(Exit.INTERRUPTED, SIGINT)
    assert [*kv.leases()] == []


def test_signals_reach_the_command_unless_they_are_ignored(start: Start, kv: Client) -> None:
    script = "trap 'echo got' INT USR1; sleep 200 & echo ready; while :; do sleep 0.01; done"
    holder = start(LOCK, script, preexec=lambda: signal(SIGHUP, SIG_IGN))
    assert holder.read_line() == "ready"
    holder.process.send_signal(SIGHUP)
    for signum in (SIGINT, SIGUSR1):
        holder.process.send_signal(signum)
        assert holder.read_line() == "got"
    assert kv.count("job/") == 1
    assert "the command left running" in holder.finish(128 + SIGTERM, SIGTERM)


def test_command_has_the_terminal_and_gets_ctrl_c_once(start: Start) -> None:
    keyboard, terminal = os.openpty()
    command = signal_printer('print(open("/dev/tty").readline().strip())')
    holder = start(
        f"{LOCK} -- {command}", stdin=terminal, preexec=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    )
    os.write(keyboard, b"typed\n")
    assert holder.read_line() == "typed"
    os.write(keyboard, b"\x03")
    assert holder.read_line() == "SIGINT"
    assert holder.finish(Exit.OK, SIGUSR2) == ""
    for fd in (keyboard, terminal):
        os.close(fd)


@pytest.mark.parametrize("signum", [SIGTERM, SIGHUP, SIGUSR1], ids=lambda signum: signum.name)
@pytest.mark.parametrize(
    "setup", ["print()", "os.setpgid(0, 0); print()"], ids=["same_group", "own_group"]
)
def test_command_receives_a_signal_once_via_dkvctl_or_the_process_group(
    start: Start, setup: str, signum: Signals
) -> None:
    holder = start(f"{LOCK} -- {signal_printer(setup)}")
    holder.read_line()
    dkvctl = holder.process.pid
    process_group = -holder.process.pid
    # timeout(1) signals both its child and the process group.
    for targets in ([process_group], [dkvctl], [dkvctl, process_group]):
        # Pause dkvctl, so that it sees the signals together even if this test is descheduled.
        holder.process.send_signal(SIGSTOP)
        for target in targets:
            os.kill(target, signum)
        holder.process.send_signal(SIGCONT)
        assert holder.read_line() == signum.name
        holder.process.send_signal(SIGINT)  # A duplicate signal would be printed before this one.
        assert holder.read_line() == "SIGINT"
    assert holder.finish(Exit.OK, SIGUSR2) == ""


@linux_only("/proc")
def test_command_does_not_inherit_the_locale_coerced_by_python(
    start: Start, standalone_shell: Shell
) -> None:
    for name in ("LANG", "LC_ALL", "LC_CTYPE"):
        standalone_shell.environment.pop(name, None)
    assert start(LOCK, "echo ${LC_CTYPE-none}").finish(Exit.OK) == "none\n"


def test_command_can_clean_up_after_the_lock_is_lost(start: Start, kv: Client) -> None:
    script = "trap 'echo cleaned; exit' TERM; sh -c 'echo; exec sleep 200' & wait"
    holder = start(f"{LOCK} --grace 3m", script)
    holder.read_line()
    kv.delete_prefix("job/")
    assert holder.read_line() == "cleaned"
    assert '"job"' in holder.finish(Exit.OUTCOME_UNKNOWN)


@pytest.mark.parametrize("victim", ["lease", "dkvctl", "group", "guard"])
@linux_only("adopting orphans")
def test_no_descendant_survives(start: Start, kv: Client, victim: str) -> None:
    holder = start(LOCK, HARD_TO_KILL_SCRIPT)
    pids = {
        "guard": int(holder.read_line()),
        "dkvctl": holder.process.pid,
        "group": -holder.process.pid,
    }
    wait_until(lambda: os.getsid(pids["guard"]) == pids["guard"], "the guard has its own session")
    if victim == "lease":
        kv.lease_revoke(next(kv.leases()))
    else:
        os.kill(pids[victim], SIGKILL)
    holder.finish(Exit.OUTCOME_UNKNOWN if victim in ("lease", "guard") else -SIGKILL)


def test_child_that_outlives_the_terminated_command_is_killed(start: Start, kv: Client) -> None:
    holder = start(LOCK, "(trap '' TERM; echo; exec sleep 200) & wait")
    holder.read_line()
    kv.delete_prefix("job/")
    holder.finish(Exit.OUTCOME_UNKNOWN)


def test_command_dies_if_dkvctl_and_its_guard_are_killed_together(start: Start) -> None:
    holder = start(LOCK, "echo $PPID; exec sleep 200")
    pid = int(holder.read_line())
    holder.process.send_signal(SIGSTOP)
    os.kill(pid, SIGKILL)
    holder.finish(-SIGKILL, SIGKILL)


@pytest.mark.alone
def test_command_is_killed_if_dkvctl_is_paused_past_the_ttl(start: Start, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    # The FIFO becomes readable (EOF) when the command, its only writer, exits.
    fifo_reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    holder = start("lock job --ttl 4s", f"exec 3>{pipe}; echo; exec sleep 200")
    holder.read_line()
    assert not select.select([fifo_reader], [], [], 0)[0]
    holder.process.send_signal(SIGSTOP)
    assert select.select([fifo_reader], [], [], WAIT_TIMEOUT_S)[0]
    os.close(fifo_reader)
    assert "renewed" in holder.finish(Exit.OUTCOME_UNKNOWN, SIGCONT)


@pytest.mark.nightly  # The command runs for longer than the default TTL.
def test_command_outlasts_the_ttl(start: Start) -> None:
    assert start("lock job", "sleep 12; echo done").finish(Exit.OK) == "done\n"


def test_program_that_cannot_start_frees_the_lock(start: Start, kv: Client, tmp_path: Path) -> None:
    (tmp_path / "script").write_text("#!/no/such/shell\n")
    (tmp_path / "script").chmod(0o700)
    assert "#! line" in start(f"{LOCK} -- ./script").finish(Exit.CANNOT_EXECUTE)
    assert [*kv.leases()] == []


def test_observer_sees_each_leader(start: Start, kv: Client) -> None:
    observer = start("elect web --observe -o jsonl --limit 4")
    assert json.loads(observer.read_line())["value"] is None
    first = start("elect web n1 --ttl 10m")
    assert first.read_line() == "web  leadership held, token 2"
    with kv.watch(prefix="web/") as queue:
        second = start("elect web --ttl 10m -- true")
        assert queue.next(WAIT_TIMEOUT_S)
    leader = kv.election("web").leader()
    assert leader
    kv.lease_revoke(leader.lease)
    assert '"web"' in first.finish(Exit.OUTCOME_UNKNOWN)
    second.finish(Exit.OK)
    leaders = [json.loads(line)["value"] for line in observer.finish(Exit.OK).splitlines()]
    assert leaders == ["n1", os.uname().nodename, None]


def test_interrupted_keep_alive_does_not_revoke_the_lease(start: Start, kv: Client) -> None:
    lease = kv.lease_grant(600)
    keep_alive = start(f"lease keep-alive {lease:x}")
    assert keep_alive.read_line() == f"{lease:x}  ttl 600 s"
    keep_alive.finish(Exit.INTERRUPTED, SIGINT)
    assert kv.lease_info(lease)


def test_keep_alive_runs_until_the_lease_is_lost(start: Start, kv: Client) -> None:
    lease = kv.lease_grant(2)
    keep_alive = start(f"lease keep-alive {lease:x}")
    assert keep_alive.read_line()
    kv.lease_revoke(lease)
    assert f"{lease:x}" in keep_alive.finish(Exit.OUTCOME_UNKNOWN)

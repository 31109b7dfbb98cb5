"""`dkvctl cron` runs a command as a scheduled task, under the guard of `dkvctl lock`."""

import json
import subprocess
from datetime import datetime
from pathlib import Path
from signal import SIGINT, SIGTERM
from typing import Any

import pytest

from dkv.client import Client
from dkv.recipes import ScheduleControl
from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit
from tests.support.host.platforms import linux_only
from tests.system.cli.background import BackgroundCommand, Start

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("missed_run")]

CRON = "cron job '0 0 1 1 *' --timezone Asia/Tokyo --ttl 10m --retry-delay 0"


@pytest.fixture
def missed_run(kv: Client) -> None:
    """Make one run due at once, and no other before the new year."""
    past = "2020-01-01T00:00:00Z"
    kv.put(
        "job", json.dumps({"schedule": "0 0 1 1 * (Asia/Tokyo)", "since": past, "next_due": past})
    )


def read_last_run(kv: Client) -> Any:
    item = kv.get("job")
    assert item
    return json.loads(item.text)["last_run"]


def wait_for_log(cron: BackgroundCommand, text: str) -> str:
    assert cron.process.stderr
    return next(line for line in map(bytes.decode, cron.process.stderr) if text in line)


def test_failed_attempt_is_retried_and_may_finish_after_a_signal(start: Start, kv: Client) -> None:
    script = (
        "[ $DKV_RUN_ATTEMPT = 2 ] || exit 42; echo $DKV_RUN_DUE $DKV_LOCK_TOKEN; cat >/dev/null"
    )
    cron = start(f"{CRON} --max-attempts 2", script, stdin=subprocess.PIPE)
    assert "Asia/Tokyo" in wait_for_log(cron, "waiting for the next run")
    assert "exited with code 42" in wait_for_log(cron, "has failed")
    due, token = cron.read_line().split()
    assert due.endswith("-01-01T00:00:00+09:00")
    cron.process.send_signal(SIGTERM)
    wait_for_log(cron, "is closing")
    assert "has succeeded" in cron.finish(Exit.OK)  # This closes the input of `cat`.
    run = read_last_run(kv)
    assert (run["outcome"], run["attempt"], run["token"]) == ("succeeded", 2, int(token))


@pytest.mark.parametrize(
    ("option", "signums", "reason"),
    [
        ("--shutdown-timeout 0", [SIGTERM], "did not finish within --shutdown-timeout"),
        ("", [SIGTERM, SIGINT], "has received a second signal"),
    ],
    ids=["timeout", "second signal"],
)
def test_shutdown_holds_the_lock_until_the_last_process_is_gone(
    start: Start, kv: Client, option: str, signums: list[int], reason: str
) -> None:
    child = "trap 'echo stopping; read a <&3; exit' TERM; echo started; while :; do sleep 1; done"
    script = f"exec 3<&0; trap 'exit 0' TERM; ({child}) & wait"
    cron = start(f"{CRON} {option} --grace 3m", script, stdin=subprocess.PIPE)
    assert cron.read_line() == "started"
    for signum in signums:
        cron.process.send_signal(signum)
    assert cron.read_line() == "stopping"
    assert kv.election("job/.running").leader()
    assert reason in cron.finish(Exit.OK)
    assert read_last_run(kv)["outcome"] == "failed"
    assert [*kv.leases()] == []


def test_paused_job_runs_only_on_request(start: Start, kv: Client) -> None:
    control = ScheduleControl(kv, "job")
    control.pause()
    cron = start(CRON, "echo $DKV_RUN_DUE")
    due = control.run().due
    assert datetime.fromisoformat(cron.read_line()) == due
    cron.finish(Exit.OK, SIGINT)
    assert "last_run" not in kv.get("job").json()


def test_lost_lock_kills_the_command_and_fails_the_attempt(start: Start, kv: Client) -> None:
    cron = start(f"{CRON} --grace 10ms", "trap '' TERM; echo started; sleep 200")
    assert cron.read_line() == "started"
    kv.delete_prefix("job/")
    assert "its lease was lost" in wait_for_log(cron, "has failed")
    cron.finish(Exit.OK, SIGINT)
    assert read_last_run(kv)["outcome"] == "failed"


def test_outage_at_the_start_is_logged_and_not_fatal(start: Start, memory: MemoryCluster) -> None:
    memory.close()
    cron = start(f"--timeout 100ms {CRON}", "true")
    wait_for_log(cron, "retrying")
    cron.finish(Exit.OK, SIGTERM)


@linux_only("/proc")
def test_runs_leak_no_descriptors_processes_or_signal_masks(start: Start) -> None:
    script = "exec grep -e SigBlk /proc/self/status /missing"  # The missing file makes it fail.
    cron = start(f"{CRON} --max-attempts 10", script)
    process = Path(f"/proc/{cron.process.pid}")
    wait_for_log(cron, "attempt 10 ")
    wait_for_log(cron, "has failed")
    assert (process / f"task/{process.name}/children").read_text() == ""
    assert [fd for fd in process.glob("fd/*") if int(fd.name) > 2 and fd.is_fifo()] == []
    assert cron.finish(Exit.OK, SIGTERM).count(f"SigBlk:\t{0:016}") == 10

"""Follows the backup and restore guides on a `dkv local` cluster."""

import json
import shlex
from pathlib import Path

import pytest

from dkv_services.backup.catalog import find_timelines
from dkv_services.backup.stores import open_store
from tests.support.processes.local import Local
from tests.support.waiting import wait_until

pytest.importorskip("pyrage", reason="pyrage is not installed")


def wait_for_backup(local: Local, revision: int) -> None:
    def is_restorable() -> bool:
        timelines = find_timelines(open_store(str(local.directory / "backups")).list())
        return any(span.last_revision >= revision for t in timelines for span in t.ranges)

    # This leaves time for the agent to start, and to back off after a request that timed out.
    wait_until(is_restorable, f"revision {revision} is backed up", timeout_s=90)


def test_continuous_backup_guide(tmp_path: Path) -> None:
    local = Local(tmp_path)
    with local.terminal("operations/backup.md") as terminal:
        terminal.steps += local.terminal("operations/restore.md").steps
        terminal.callback(lambda: local.process and local.stop())
        terminal.varying_text = r"[0-9a-f]{16,}|[\d-]+T[\d:.]+Z|\d segments?, [\d.,]+ \w+"
        local.start()
        terminal.run_until("dkvctl backup run")
        command, output = terminal.steps[0]
        terminal.steps[0] = (f"{command} --interval 200ms", output)
        terminal.leave_running()
        wait_for_backup(local, 1)
        terminal.run_until("dkvctl backup list")
        wait_for_backup(local, 3)
        terminal.run_until("dkvctl backup log")
        wait_for_backup(local, 4)
        terminal.run_until("mv ")
        # An import from a pipe may write its two keys in one revision or in two.
        listing = local.ctl("get", "config/workers", "-o", "json")
        wait_for_backup(local, json.loads(listing.stdout)["mod_revision"])
        assert local.stop() == 0
        terminal.run_until("dkv local")
        command, _output = terminal.steps.pop(0)
        local.ports += shlex.split(command.removeprefix("dkv local"))
        local.start()
        terminal.run_until()

"""The installation guide for three hosts and a fourth, followed literally; and the systemd unit."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from tests.support.processes.namespaces import run_in_sandbox, sandbox_skip_reason
from tests.system.installation.hosts import ROOT
from tests.system.installation.systemd_unit import read_unit

UNIT = ROOT / "docs" / "systemd" / "dkv@.service"


@pytest.mark.long  # it takes a minute
def test_the_installation_guide_works_literally_on_four_hosts(tmp_path: Path) -> None:
    if sandbox_skip_reason():
        pytest.skip(sandbox_skip_reason())
    if shutil.which("useradd") is None:
        pytest.skip("hosts need useradd (package passwd)")
    done = run_in_sandbox(
        "tests.system.installation.hosts",
        str(tmp_path),
        capture_output=True,
        text=True,
        timeout=240,
        cwd=ROOT,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "n4 is a voter" in done.stderr
    assert "4 of 4 voters are up" in done.stdout
    assert "Sound: a node would start on it" in done.stdout


def test_the_unit_restarts_a_node_only_after_errors_that_may_pass() -> None:
    service = read_unit(UNIT)
    kept_down = {int(code) for code in service["RestartPreventExitStatus"].split()}
    assert service["Restart"] == "on-failure"
    assert {*map(int, ExitCode), 2} - kept_down == {ExitCode.PORT_TAKEN, ExitCode.DISK_UNWRITABLE}


def test_systemd_accepts_the_unit_and_rates_it_as_confined(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("the unit is checked by systemd-analyze (package systemd)")
    unit = tmp_path / "dkv@n1.service"
    unit.write_text(UNIT.read_text().replace("/opt/dkv/bin/dkv", "/bin/true"))
    said = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True)
    assert (said.returncode, said.stderr) == (0, "")
    words = ["systemd-analyze", "security", "--offline=true", str(unit)]
    judged = subprocess.run(words, capture_output=True, text=True).stdout
    found = re.search(r"exposure level for \S+: ([0-9.]+)", judged)
    assert found, judged
    assert float(found[1]) <= 2.0

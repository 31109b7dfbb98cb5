"""Static checks of the systemd units. `make systemd-test` runs them under systemd."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from tests.support.processes.systemd_unit import read_unit
from tests.support.project.markdown import ROOT

UNIT = ROOT / "docs" / "systemd" / "dkv@.service"


def test_unit_restarts_node_only_after_transient_errors() -> None:
    service = read_unit(UNIT)
    no_restart_codes = {int(code) for code in service["RestartPreventExitStatus"].split()}
    assert service["Restart"] == "on-failure"
    # Exit code 2 is a command-line usage error.
    assert {*map(int, ExitCode), 2} - no_restart_codes == {
        ExitCode.PORT_IN_USE,
        ExitCode.DISK_UNWRITABLE,
    }


@pytest.mark.parametrize("name", ["dkv@.service", "dkv-backup.service"])
def test_systemd_accepts_unit_and_rates_its_exposure_low(name: str, tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("the unit is checked by systemd-analyze (package systemd)")
    unit = tmp_path / name.replace("@", "@n1")
    unit.write_text(re.sub(r"/opt/dkv/bin/\w+", "/bin/true", UNIT.with_name(name).read_text()))
    result = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True
    )
    assert (result.returncode, result.stderr) == (0, "")
    command = ["systemd-analyze", "security", "--offline=true", str(unit)]
    report = subprocess.run(command, capture_output=True, text=True).stdout
    match = re.search(r"exposure level for \S+: ([0-9.]+)", report)
    assert match, report
    assert float(match[1]) <= 2.0

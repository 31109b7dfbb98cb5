"""Follows the dashboard guide on a `dkv local` cluster."""

import json
import re
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from tests.support.processes.local import Local
from tests.support.processes.ports import free_ports
from tests.support.processes.terminal import Terminal

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

pytestmark = pytest.mark.nightly


def start_dashboard(terminal: Terminal) -> dict[str, object]:
    """Run the page up to its next dashboard, and return what that reports for config/web/a."""
    terminal.run_until("dkvctl dashboard")
    command, expected_output = terminal.steps[0]
    # The page's ports may be in use on this machine.
    terminal.steps[0] = (f"{command} --listen=127.0.0.1:{free_ports(1)[0]}", [])
    output = terminal.leave_running().stdout
    link, status = (output.readline().rstrip() for _ in expected_output)
    url, _, secret = link.partition("?secret=")
    assert re.fullmatch(r"http://127\.0\.0\.1:\d+/\?secret=…", expected_output[0])
    assert status == expected_output[1]
    request = Request(f"{url}api/key?key=Y29uZmlnL3dlYi9h", headers={"X-Dkv-Secret": secret})
    with build_opener(ProxyHandler({})).open(request) as response:
        return json.load(response)


def test_dashboard_guide(tmp_path: Path) -> None:
    local = Local(tmp_path)
    local.start()
    try:
        with local.terminal("dashboard.md") as terminal:
            while terminal.steps:
                assert start_dashboard(terminal) == {"found": False}
    finally:
        local.stop()

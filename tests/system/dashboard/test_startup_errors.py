"""`dkvctl dashboard` explains why it cannot start."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest


def run_dashboard(
    *options: str, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    dkvctl = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", "--endpoint=127.0.0.1:1"]
    return subprocess.run(
        [*dkvctl, "dashboard", *options], capture_output=True, text=True, timeout=30, env=env
    )


def test_port_in_use_is_reported() -> None:
    pytest.importorskip("aiohttp", reason="aiohttp is not installed")
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        result = run_dashboard(f"--listen={host}:{port}")
    assert result.returncode == 2
    assert "choose another address with --listen" in result.stderr


def test_missing_aiohttp_is_reported_with_install_command(tmp_path: Path) -> None:
    (tmp_path / "aiohttp.py").write_text("raise ModuleNotFoundError(name='aiohttp')\n")
    result = run_dashboard(env={"PYTHONPATH": str(tmp_path), "PATH": ""})
    assert result.returncode == 2
    assert "pip install '.[dashboard]'" in result.stderr

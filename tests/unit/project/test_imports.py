"""Checks what importing the client loads. The static dependency rules are in .importlinter."""

import subprocess
import sys


def test_importing_the_client_loads_no_server_or_cli_code() -> None:
    script = "import sys, dkv.client; print(*sys.modules)"
    loaded_modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    unwanted_modules = {
        "dkv_actors",
        "dkv_cli",
        "dkv.raft",
        "dkv.kv",
        "asyncio",
        "sqlite3",
        "click",
    }
    assert unwanted_modules.isdisjoint(loaded_modules)

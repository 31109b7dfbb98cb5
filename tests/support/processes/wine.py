"""Lets tests that run under Wine start nodes on the Linux host.

`python -m tests.support.processes.wine WINDOWS_PYTHON [PYTEST_ARGUMENT...]` runs pytest on that
interpreter. Meanwhile it starts and signals nodes on request, over XML-RPC on the loopback
interface. Both sides see the same files, because Wine shows the root directory as drive Z.
"""

import os
import secrets
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any
from xmlrpc.client import ServerProxy
from xmlrpc.server import SimpleXMLRPCRequestHandler, SimpleXMLRPCServer

import pytest

from tests.support.host.isolation import isolated

_URL_VARIABLE = "LINUX_HOST_URL"


class LinuxNode:
    """The Windows side: stands in for the `subprocess.Popen` of a node."""

    def __init__(self, flags: list[str], log_path: Path) -> None:
        if _URL_VARIABLE not in os.environ:
            pytest.skip("needs Linux nodes, as in make windows-test")
        self.pid = _call_host("start", list(map(_to_linux, flags)), _to_linux(str(log_path)))

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def poll(self) -> int | None:
        returncode: int | None = _call_host("poll", self.pid)
        return returncode

    def wait(self, timeout: float | None = None) -> int:
        returncode: int = _call_host("wait", self.pid, timeout)
        return returncode

    def terminate(self) -> None:
        _call_host("send_signal", self.pid, "SIGTERM")

    def kill(self) -> None:
        _call_host("send_signal", self.pid, "SIGKILL")


def _to_linux(text: str) -> str:
    return text.replace("Z:\\", "/").replace("\\", "/")


def _call_host(method: str, *args: object) -> Any:
    with ServerProxy(os.environ[_URL_VARIABLE], allow_none=True) as host:
        return getattr(host, method)(*args)


class _Host:
    """The Linux side: owns the processes of the nodes."""

    def __init__(self) -> None:
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, flags: list[str], log_path: str) -> int:
        # Wine turns the administrators' access into group permissions, which a node rejects.
        for key in Path(log_path).parent.glob("certs/*.key"):
            key.chmod(key.stat().st_mode & ~stat.S_IRWXG)
        command = [sys.executable, "-m", "dkv_cli.node.main", *flags]
        with open(log_path, "ab") as log:
            node = subprocess.Popen(command, stdout=log, stderr=log)
        self._nodes[node.pid] = node
        return node.pid

    def poll(self, pid: int) -> int | None:
        return self._nodes[pid].poll()

    def wait(self, pid: int, timeout: float | None) -> int:
        return self._nodes[pid].wait(timeout)

    def send_signal(self, pid: int, name: str) -> None:
        self._nodes[pid].send_signal(signal.Signals[name])

    def kill_all(self) -> None:
        for node in self._nodes.values():
            node.kill()
            node.wait()


class _Handler(SimpleXMLRPCRequestHandler):
    # The secret path keeps other users of this machine from starting processes.
    rpc_paths = (f"/{secrets.token_hex()}",)


def _run_pytest(python: str, arguments: list[str], url: str) -> int:
    # Wine needs a UTF-8 locale for file names, and passes on only pipes reliably as streams.
    with subprocess.Popen(
        [python, "-u", "-m", "pytest", *arguments],
        env={**os.environ, _URL_VARIABLE: url, "LC_ALL": "C.UTF-8"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        bufsize=0,
    ) as process:
        assert process.stdout is not None
        shutil.copyfileobj(process.stdout, sys.stdout.buffer)
    return process.returncode


@isolated()
def main(python: str, *arguments: str) -> int:
    host = _Host()
    server = SimpleXMLRPCServer(("127.0.0.1", 0), _Handler, logRequests=False, allow_none=True)
    server.register_instance(host)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_address[1]}{_Handler.rpc_paths[0]}"
    with tempfile.TemporaryDirectory() as directory:
        try:
            return _run_pytest(python, [f"--basetemp=Z:{directory}/tests", *arguments], url)
        finally:
            host.kill_all()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

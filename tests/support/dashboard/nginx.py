"""nginx as a process, with the lines that docs/dashboard.md shows. It needs no root."""

import os
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.processes.ports import free_ports

WAIT_TIMEOUT_S = 60.0
_PAGE = Path(__file__).resolve().parents[3] / "docs/dashboard.md"
_CERTIFY = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=tools"
_TEMPORARY = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def nginx() -> str | None:
    """The path of an installed nginx, or None. Only root has its folder in PATH."""
    return shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")


@contextmanager
def proxy(directory: Path, dashboard_port: int, other_port: int) -> Iterator[str]:
    """Run nginx, and yield its URL without a path. It passes /other/ to `other_port`."""
    [port] = free_ports(1)
    files = "-keyout", "tools.example.key", "-out", "tools.example.crt"
    subprocess.run([*_CERTIFY.split(), *files], cwd=directory, check=True, capture_output=True)
    (directory / "nginx.conf").write_text(
        _configuration(directory, port, dashboard_port, other_port)
    )
    log = directory / "nginx.out"
    with log.open("wb") as lines:
        command = [str(nginx()), "-p", directory, "-c", directory / "nginx.conf"]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=lines, stderr=lines)
    try:
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while not _listens(port):
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < give_up, log.read_text()
            time.sleep(0.02)
        yield f"https://tools.example:{port}"
    finally:
        process.kill()
        process.wait()


def _configuration(directory: Path, port: int, dashboard_port: int, other_port: int) -> str:
    [server] = re.findall(r"```nginx\n(.*?)```", _PAGE.read_text(), re.DOTALL)
    other = f"location /other/ {{ proxy_pass http://127.0.0.1:{other_port}; }}"
    for shown, here in (
        ("listen 443", f"listen 127.0.0.1:{port}"),
        ("127.0.0.1:8080", f"127.0.0.1:{dashboard_port}"),
        ("/etc/nginx/", f"{directory}/"),
        ("server {", f"server {{ {other}"),
    ):
        assert shown in server
        server = server.replace(shown, here)
    paths = "".join(f"{name}_temp_path {name};" for name in _TEMPORARY)
    return f"""daemon off; master_process off; pid nginx.pid; error_log stderr;
        {"user root;" if os.geteuid() == 0 else ""}
        events {{}}
        http {{ access_log access.log; {paths}\n{server} }}"""


def _listens(port: int) -> bool:
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False

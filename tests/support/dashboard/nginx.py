"""Run nginx with the reverse proxy configuration from docs/dashboard.md. Root is not required."""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

_DOCUMENTATION = Path(__file__).resolve().parents[3] / "docs/dashboard.md"
_SELF_SIGN_COMMAND = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=tools"
)
_MODULES_WITH_TEMP_PATHS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def find_nginx() -> str | None:
    """Return the path of nginx, or None. Its directory is usually only on root's PATH."""
    return shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")


@contextmanager
def run_proxy(directory: Path, dashboard_port: int, other_port: int) -> Iterator[str]:
    """Proxy /dkv/ to `dashboard_port` and /other/ to `other_port`, and yield the base URL."""
    [port] = free_ports(1)
    files = "-keyout", "tools.example.key", "-out", "tools.example.crt"
    subprocess.run(
        [*_SELF_SIGN_COMMAND.split(), *files], cwd=directory, check=True, capture_output=True
    )
    (directory / "nginx.conf").write_text(
        _build_config(directory, port, dashboard_port, other_port)
    )
    log = directory / "nginx.out"
    with log.open("wb") as output:
        command = [str(find_nginx()), "-p", str(directory), "-c", str(directory / "nginx.conf")]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        wait_until(lambda: _is_listening(port) or process.poll() is not None, "nginx to listen")
        assert process.poll() is None, log.read_text()
        yield f"https://tools.example:{port}"
    finally:
        process.kill()
        process.wait()


def _build_config(directory: Path, port: int, dashboard_port: int, other_port: int) -> str:
    [server] = re.findall(r"```nginx\n(.*?)```", _DOCUMENTATION.read_text(), re.DOTALL)
    other_location = f"location /other/ {{ proxy_pass http://127.0.0.1:{other_port}; }}"
    for original, replacement in (
        ("listen 443", f"listen 127.0.0.1:{port}"),
        ("127.0.0.1:8080", f"127.0.0.1:{dashboard_port}"),
        ("/etc/nginx/", f"{directory}/"),
        ("server {", f"server {{ {other_location}"),
    ):
        assert original in server
        server = server.replace(original, replacement)
    paths = "".join(f"{name}_temp_path {name};" for name in _MODULES_WITH_TEMP_PATHS)
    return f"""daemon off; master_process off; pid nginx.pid; error_log stderr;
        {"user root;" if os.geteuid() == 0 else ""}
        events {{}}
        http {{ access_log access.log; {paths}\n{server} }}"""


def _is_listening(port: int) -> bool:
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False

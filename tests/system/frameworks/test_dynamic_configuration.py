"""The web applications of docs/dynamic-configuration.md follow changes in every worker."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support.processes.local import Local
from tests.support.processes.metrics import http_get
from tests.support.processes.ports import free_ports
from tests.system.frameworks.project import Project, Replica, eventually, requires

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900), requires("django", "gunicorn")]


@pytest.fixture
def project(local: Local) -> Iterator[Project]:
    """A project that has followed the numbered steps of the page."""
    with Project(local, "dynamic-configuration.md") as project:
        project.terminal.run_until("python service.py")
        del project.terminal.steps[0]
        project.terminal.run_until("curl")
        yield project


def start_gunicorn(project: Project, block: str, port: int, options: str = "--preload") -> Replica:
    command = project.block(block).replace("gunicorn", "python -m gunicorn")
    command = command.replace("--preload", options)
    if "uvicorn" in options:
        command = command.replace("mysite.wsgi", "mysite.asgi")
    return project.start(f"{command} --bind 127.0.0.1:{port}")


def first_body(port: int, path: str) -> str:
    """Return the first response of a server that is starting."""

    def get_body() -> str | None:
        with suppress(ConnectionRefusedError):
            return http_get("127.0.0.1", port, path, 60).body
        return None

    return eventually(get_body, "the server listens")


def wait_for_body(port: int, path: str, body: str) -> None:
    """Wait until so many responses in a row have this body that they come from all workers."""

    def has_body() -> bool:
        with suppress(ConnectionError):
            return all(http_get("127.0.0.1", port, path, 60).body == body for _ in range(50))
        return False

    eventually(has_body, f"{path} returns {body}")


def follow_session(project: Project, port: int) -> str:
    """Run the page's next `curl`, `dkvctl put` and `curl`, and return the last response."""
    body = ""
    for _ in range(2):
        project.terminal.run_until("curl")
        command, (body,) = project.terminal.steps.pop(0)
        wait_for_body(port, command.removeprefix("curl localhost:8000"), body)
    return body


def test_django_under_gunicorn(project: Project) -> None:
    (port,) = free_ports(1)
    server = start_gunicorn(project, "mysite.wsgi", port)
    colour = follow_session(project, port)

    project.local.stop()
    for pid in re.findall(r"Booting worker with pid: (\d+)", server.output):
        os.kill(int(pid), signal.SIGKILL)
    # The new workers start during the outage, with the value that the master has followed.
    wait_for_body(port, "/colour", colour)

    project.local.start()
    assert project.local.ctl("put", "config/web/colour", "red", "--timeout=60s").returncode == 0
    wait_for_body(port, "/colour", "red")
    server.process.terminate()
    assert server.process.wait() == 0


def test_django_under_runserver(project: Project) -> None:
    (port,) = free_ports(1)
    project.start(f"python manage.py runserver {port}", DKVCTL_BUNDLE="web.dkvkey")
    follow_session(project, port)


@pytest.mark.parametrize(
    "options",
    [
        "--preload",
        "--threads 4",
        "--preload --threads 4",
        pytest.param("-k uvicorn_worker.UvicornWorker", marks=requires("uvicorn_worker")),
    ],
)
def test_django_boots_with_and_without_dkv(project: Project, options: str) -> None:
    port, outage_port = free_ports(2)
    server = start_gunicorn(project, "mysite.wsgi", port, options)
    assert first_body(port, "/colour") == "green"
    server.kill_host()

    project.local.stop()
    start_gunicorn(project, "mysite.wsgi", outage_port, options)
    assert first_body(outage_port, "/colour") == "grey"
    project.local.start()
    wait_for_body(outage_port, "/colour", "green")
    follow_session(project, outage_port)


def test_django_commands(project: Project) -> None:
    read = "from mysite.live import get_config; print(get_config().get('colour', 'grey'))"
    shell = f'DKVCTL_BUNDLE=web.dkvkey python manage.py shell -c "{read}"'
    assert "green" in project.run(shell).splitlines()
    project.local.stop()
    assert "grey" in project.run(shell).splitlines()

    (project.directory / "web.dkvkey").unlink()
    project.run("python manage.py migrate")
    project.run("DKVCTL_BUNDLE=web.dkvkey python manage.py migrate")
    assert "Ran 1 test" in project.run("python manage.py test")


COUNT_WAITS = """
import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from dkv.recipes import Cache
from mysite.live import get_config

def check():
    with patch.object(Cache, "sync", autospec=True, side_effect=Cache.sync) as sync:
        with ThreadPoolExecutor(4) as pool:
            colours = set(pool.map(lambda _: get_config().get("colour", "grey"), range(8)))
        assert colours == {"grey"}
        assert [call.kwargs for call in sync.call_args_list] == [{"timeout": 1}]

check()
if os.fork():
    assert os.wait()[1] == 0
else:
    check()
"""


def test_django_waits_once_in_each_process(project: Project) -> None:
    project.local.stop()
    (project.directory / "count_waits.py").write_text(COUNT_WAITS)
    project.run("DKVCTL_BUNDLE=web.dkvkey python count_waits.py")


@requires("pydantic_settings", "fastapi", "uvicorn_worker")
def test_pydantic_settings(project: Project) -> None:
    del project.terminal.steps[:3]  # These belong to the Django example.
    project.terminal.run_until("curl")
    (port,) = free_ports(1)
    server = start_gunicorn(project, "api:app", port)
    limits = follow_session(project, port)
    assert not project.terminal.steps

    def put(value: str) -> None:
        assert project.local.ctl("put", "settings/web/limits", value).returncode == 0

    put('{"page_size": "many"}')
    eventually(lambda: "held back by the invalid" in server.output, "the value is rejected")
    newcomer = start_gunicorn(project, "api:app", *free_ports(1))
    eventually(newcomer.is_gone, "a new replica gives up")
    assert "DecodeFailed" in newcomer.output
    assert "'limits' (ValidationError)" in newcomer.output
    assert "many" not in newcomer.output
    wait_for_body(port, "/limits", limits)
    put('{"page_size": 7}')  # This overrides the environment variable.
    wait_for_body(port, "/limits", '{"page_size":7,"uploads_per_day":100}')

    server.kill_host()
    project.local.stop()
    (port,) = free_ports(1)
    start_gunicorn(project, "api:app", port)
    assert first_body(port, "/limits") == '{"page_size":50,"uploads_per_day":100}'
    project.local.start()
    wait_for_body(port, "/limits", '{"page_size":7,"uploads_per_day":100}')

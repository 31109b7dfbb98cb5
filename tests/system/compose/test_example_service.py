"""Two replicas of examples/fastapi_service, on a Docker Compose cluster of their own."""

import json
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from urllib.request import Request, urlopen

import pytest

from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, run
from tests.support.processes.metrics import suppress_http_errors
from tests.support.waiting import wait_until
from tests.system.compose.guide import copy_source, read_blocks

# The first test also builds the images.
pytestmark = pytest.mark.timeout(900)

EXAMPLE = "examples/fastapi_service"
PROJECT = "dkv-example-test"
PORTS = {"web1": 24_101, "web2": 24_102}
ENVIRONMENT = {
    "COMPOSE_PROJECT_NAME": PROJECT,
    "DKV_IMAGE": PROJECT,
    "DKV_BACKUP_URL": "",
    "DKV_PORT_N1": "24111",
    "DKV_PORT_N2": "24112",
    "DKV_PORT_N3": "24113",
    "DKV_DASHBOARD_PORT": "24180",
    "GREETER_PORT_1": str(PORTS["web1"]),
    "GREETER_PORT_2": str(PORTS["web2"]),
}
Compose = Callable[..., str]


def call(replica: str, path: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    url = f"http://127.0.0.1:{PORTS[replica]}{path}"
    with urlopen(Request(url, data, {"Content-Type": "application/json"}), timeout=60) as response:
        return json.load(response)


def wait_for(replica: str, path: str, /, **fields: object) -> dict[str, Any]:
    """Wait for a successful response that includes these fields, and return it."""

    def matching_response() -> dict[str, Any] | None:
        with suppress_http_errors():
            response = call(replica, path)
            return response if fields.items() <= response.items() else None
        return None

    return wait_until(
        matching_response, f"{replica}{path}: {fields}", timeout_s=120, interval_s=0.2
    )


@pytest.fixture(scope="module")
def compose(
    tmp_path_factory: pytest.TempPathFactory, modern_compose: dict[str, str]
) -> Iterator[Compose]:
    try:
        bases = dict.fromkeys(("BASE_IMAGE", "DKV_BASE_IMAGE"), find_base_image())
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    source = tmp_path_factory.mktemp("source")
    copy_source(source)
    environment = os.environ | ENVIRONMENT | bases | modern_compose
    run_in_example = partial(run, cwd=source / EXAMPLE, env=environment, input=b"")
    compose = partial(run_in_example, "docker", "compose")
    start = read_blocks("Run two replicas with Docker Compose", f"{EXAMPLE}/README.md")[0]
    try:
        run_in_example("sh", "-ec", start.content)
        for replica in PORTS:
            wait_for(replica, "/health")
        yield compose
    finally:
        compose("down", "--volumes", "--rmi", "local", "--remove-orphans", "--timeout", "5")
        run("docker", "image", "rm", "--force", PROJECT)


@pytest.mark.parametrize("command", ["put config/greeter/settings x", "get other"])
def test_service_has_least_privilege(compose: Compose, command: str) -> None:
    script = f"/opt/greeter/bin/dkvctl {command} -o json 2>&1 || true"
    assert "denied" in compose("exec", "-T", "web1", "sh", "-c", script)


def test_other_replica_takes_over_from_a_killed_one(compose: Compose) -> None:
    compose("run", "--rm", "-T", "ctl", "put", "config/greeter/settings", '{"greeting": "Ahoy"}')
    for replica in PORTS:
        wait_for(replica, "/settings", greeting="Ahoy")
    victim = wait_for("web1", "/report")["replica"]
    (survivor,) = PORTS.keys() - {victim}

    jobs = [call(victim, "/greetings", {"name": str(n)}) for n in range(20)]
    compose("kill", victim)
    jobs += [call(survivor, "/greetings", {"name": str(n)}) for n in range(20, 40)]

    wait_for(survivor, "/report", replica=survivor, greetings=40)
    greetings = [call(survivor, f"/greetings/{job['id']}") for job in jobs]
    assert greetings == [f"Ahoy, {n}!" for n in range(40)]

    compose("stop", survivor)
    logs = compose("logs", survivor)
    assert "Application shutdown complete" in logs
    assert "reporter" not in compose("run", "--rm", "-T", "ctl", "list", "greeter/reporter/")

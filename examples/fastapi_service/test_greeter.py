"""Tests that need no server: the `dkv_` fixtures come from dkv's pytest plugin."""

import time
from collections.abc import Callable, Iterator

import pytest
from fastapi.testclient import TestClient
from greeter import create_app

from dkv import AsyncClient, Client, Denied
from dkv.testing import MemoryCluster


def connect(cluster: MemoryCluster) -> AsyncClient:
    """Create a client with the same permissions as in compose.yaml."""
    return cluster.async_client(name="greeter", read=["config/greeter/"], write=["greeter/"])


def wait_until(condition: Callable[[], object]) -> None:
    """Wait for the service's background tasks."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


@pytest.fixture
def web(dkv_cluster: MemoryCluster) -> Iterator[TestClient]:
    with TestClient(create_app(connect(dkv_cluster))) as web:
        yield web


def test_greeting_uses_the_current_settings(web: TestClient, dkv_client: Client) -> None:
    dkv_client.put("config/greeter/settings", '{"greeting": "Ahoy"}')
    wait_until(lambda: web.get("/settings").json()["greeting"] == "Ahoy")

    job_id = web.post("/greetings", json={"name": "Ada"}).json()["id"]
    wait_until(lambda: web.get(f"/greetings/{job_id}").is_success)
    assert web.get(f"/greetings/{job_id}").json() == "Ahoy, Ada!"


def test_invalid_settings_are_ignored(
    web: TestClient, dkv_client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    dkv_client.put("config/greeter/settings", '{"report_interval": 7}')
    wait_until(lambda: web.get("/settings").json()["report_interval"] == 7)
    dkv_client.put("config/greeter/settings", '{"report_interval": -1}')
    wait_until(lambda: "ValidationError" in caplog.text)
    assert web.get("/settings").json()["report_interval"] == 7


def test_second_replica_takes_over(dkv_cluster: MemoryCluster, dkv_client: Client) -> None:
    dkv_client.put("config/greeter/settings", '{"report_interval": 0.05}')
    first_client = connect(dkv_cluster)
    with TestClient(create_app(first_client)) as first:
        wait_until(lambda: first.get("/report").is_success)
        with TestClient(create_app(connect(dkv_cluster))) as second:
            assert not second.get("/health").json()["leader"]

            dkv_cluster.disconnect(first_client)
            dkv_cluster.advance(60)

            second.post("/greetings", json={"name": "Ada"})
            wait_until(lambda: second.get("/report").json()["greetings"] == 1)
            assert not first.get("/health").json()["leader"]
            dkv_cluster.reconnect(first_client)


def test_service_does_not_start_without_access(dkv_cluster: MemoryCluster) -> None:
    client = connect(dkv_cluster)
    dkv_cluster.revoke("greeter")
    with pytest.raises(Denied), TestClient(create_app(client)):
        pass

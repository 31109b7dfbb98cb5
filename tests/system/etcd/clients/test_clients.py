"""Real clients decide from the way in which a stream fails whether to open it again."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.processes.namespaces import run_in_sandbox, sandbox_skip_reason
from tests.system.etcd.clients import scenarios
from tests.system.etcd.clients.program import build_go, build_jetcd
from tests.system.etcd.clients.scenarios import WATCH_SCENARIOS, Deployment

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module", params=[build_go, build_jetcd], ids=["go", "jetcd"])
def client_command(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> list[str]:
    return request.param(tmp_path_factory.mktemp("client"))


@pytest.fixture
def deployment(tmp_path: Path, client_command: list[str]) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path, client_command)
    with deployment.cluster:
        deployment.start()
        yield deployment


@pytest.mark.parametrize("scenario", WATCH_SCENARIOS)
def test_watch_delivers_each_event_once(
    deployment: Deployment, scenario: Callable[[Deployment], None]
) -> None:
    scenario(deployment)


def test_watch_leaves_an_isolated_member(tmp_path: Path, client_command: list[str]) -> None:
    if reason := sandbox_skip_reason():
        pytest.skip(reason)
    assert run_in_sandbox(scenarios.__name__, str(tmp_path), *client_command).returncode == 0


def test_lease_outlasts_the_loss_of_the_quorum(deployment: Deployment) -> None:
    with deployment.client("n1") as client:
        client.send("lease")
        client.wait_for("renewed")
        deployment.interrupt_quorum()
        client.wait_for("renewed", client.lines.count("renewed") + 1)
        with deployment.cluster.client() as kv:
            assert kv.get("app/leased")

"""Continuous backup and restore with the make targets, as in docs/operations/compose.md.

The cluster starts without backups, and each step builds on the previous one.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, run
from tests.support.processes.metrics import http_get
from tests.system.compose.project import ALL_NODES, Project

IDENTITY = pytest.importorskip("pyrage").x25519.Identity.generate()


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(tmp_path_factory.mktemp("compose") / "backups")


@pytest.fixture(scope="module")
def project(directory: str) -> Iterator[Project]:
    try:
        project = Project("dkv-backup-test", find_base_image())
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    try:
        assert "Continuous backup: off" in project.make("compose-up")
        project.fetch_bundle()
        yield project
    finally:
        project.close()
        # The backups belong to the containers' user, so pytest could not delete them.
        volume = f"--volume={Path(directory).parent}:/host"
        run("docker", "run", "--rm", volume, project.base, "rm", "-rf", "/host/backups")


@pytest.fixture
def identity(tmp_path: Path) -> Path:
    """The private key, in a file that the containers' user cannot read."""
    file = tmp_path / "backup.key"
    file.touch(0o600)
    file.write_text(f"{IDENTITY}\n")
    return file


def _prometheus_targets(project: Project) -> object:
    volume = f"--volume={project.name}_backup-target:/targets"
    cat = ("--user=nobody", "--entrypoint=cat", project.image, "/targets/backup.json")
    return json.loads(run("docker", "run", "--rm", volume, *cat))


def test_backup_is_turned_on_and_restored(project: Project, directory: str, identity: Path) -> None:
    _turn_on_unprivileged_agent(project, directory)
    _restore_after_losing_all_volumes(project, identity)
    _check_that_failed_restores_change_nothing(project, identity)
    _rewind_five_nodes_and_keep_old_data(project, identity)


def _turn_on_unprivileged_agent(project: Project, directory: str) -> None:
    assert _prometheus_targets(project) == []
    project.configure(DKV_BACKUP_URL=directory, DKV_BACKUP_RECIPIENT=str(IDENTITY.to_public()))
    assert "Continuous backup: on" in project.make("compose-up")
    project.configure(DKV_BACKUP_DIRECTORY=directory)  # For the commands that bypass make.

    assert _prometheus_targets(project) == [{"targets": ["backup:9381"]}]
    assert "dkv_backup_lag_seconds" in http_get(project.address("backup"), 9381, "/metrics").body
    assert project.compose("exec", "-T", "backup", "id", "-u") == "10001"
    with pytest.raises(AssertionError, match="denied"):
        project.compose("exec", "-T", "backup", "dkvctl", "put", "greeting", "forged")


def _restore_after_losing_all_volumes(project: Project, identity: Path) -> None:
    project.put_and_back_up("greeting", "survivor")
    project.make("compose-down", "VOLUMES=1")
    project.make("compose-restore", f"IDENTITY={identity}")
    project.fetch_bundle()
    assert project.ctl("get", "greeting") == "survivor"


def _check_that_failed_restores_change_nothing(project: Project, identity: Path) -> None:
    start_time = project.inspect("n1")["State"]["StartedAt"]
    with pytest.raises(AssertionError, match="already has data; add REPLACE=1"):
        project.make("compose-restore", f"IDENTITY={identity}")
    with pytest.raises(AssertionError, match="--timeline"):
        project.make("compose-restore", f"IDENTITY={identity}", "REPLACE=1")
    assert project.inspect("n1")["State"]["StartedAt"] == start_time
    assert project.ctl("get", "greeting") == "survivor"


def _rewind_five_nodes_and_keep_old_data(project: Project, identity: Path) -> None:
    project.use_overlays("five.yaml")
    project.compose("up", "--detach")
    project.wait_voters(*ALL_NODES)
    timeline, revision = project.put_and_back_up("greeting", "right")
    project.put_and_back_up("greeting", "wrong")

    options = (f"IDENTITY={identity}", f"TIMELINE={timeline}", f"TO_REVISION={revision}")
    with pytest.raises(AssertionError, match=r"started with five\.yaml"):
        project.make("compose-restore", *options, "REPLACE=1", "COMPOSE_FILE=compose.yaml")
    project.make("compose-restore", *options, "REPLACE=1")
    project.wait_voters(*ALL_NODES)
    assert project.ctl("get", "greeting") == "right"
    for node in ("n1", "n5"):
        assert "log.db" in project.compose("exec", "-T", node, "sh", "-c", "ls /data/replaced-*")

"""A Docker Compose cluster for each module, whose tests must leave it usable for each other.

The tests are skipped if Docker is unavailable.
"""

import time
from collections.abc import Iterator

import pytest

from tests.support.external.docker import find_base_image, find_modern_compose
from tests.support.external.external_commands import MissingPrerequisiteError
from tests.system.compose.project import Project


@pytest.fixture(scope="module")
def project() -> Iterator[Project]:
    """Three nodes in containers that serve clients."""
    try:
        project = Project("dkv-compose-test", find_base_image())
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    try:
        build_start = time.monotonic()
        project.compose("build", "certs")
        build_end = time.monotonic()
        project.compose("up", "--detach")
        project.fetch_bundle()
        project.wait_ready()
        startup_s = time.monotonic() - build_end
        print(f"\n  image built: {build_end - build_start:.1f} s; up: {startup_s:.1f} s")
        yield project
    finally:
        project.close()


@pytest.fixture(scope="session")
def modern_compose(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment variables with which `docker compose` is new enough for `include`."""
    try:
        command = find_modern_compose()
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    if command == ["docker", "compose"]:
        return {}
    plugins = tmp_path_factory.mktemp("docker") / "cli-plugins"
    plugins.mkdir()
    (plugins / "docker-compose").symlink_to(command[0])
    return {"DOCKER_CONFIG": str(plugins.parent)}

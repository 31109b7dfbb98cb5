"""A reader adds dkv to a project of their own, with the guide's files and commands."""

import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from dkv import __version__
from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, run
from tests.system.compose.guide import copy_source, read_blocks, run_block

NAME = "dkv-reader-test"
# A stand-in for the official Python image, which cannot be pulled everywhere.
PYTHON_IMAGE = f"{NAME}-python"
PYTHON_DOCKERFILE = "FROM {base}\nRUN python3 -m venv /opt/app\nENV PATH=/opt/app/bin:$PATH\n"
PORTS = "DKV_PORT_N1=24211\nDKV_PORT_N2=24212\nDKV_PORT_N3=24213\nDKV_DASHBOARD_PORT=24280\n"


@dataclass
class Reader:
    """Follows the guide in an application's directory, under image names of its own."""

    directory: Path
    environment: dict[str, str]

    def shell(self, script: str) -> str:
        script = script.replace("../dkv image", f"../dkv image REPOSITORY={NAME}")
        return run("sh", "-ec", script, cwd=self.directory, env=self.environment, input=b"")

    def follow(self, heading: str) -> None:
        for block in read_blocks(heading):
            if block.info in ("sh", "console"):
                run_block(block, self.shell)
                continue
            text = block.content.replace("image: dkv", f"image: {NAME}")
            text = re.sub(r"FROM python:\S+", f"FROM {PYTHON_IMAGE}", text)
            file_name = text.splitlines()[0].removeprefix("# ")
            (self.directory / file_name).touch(0o600)  # As with the umask 077.
            (self.directory / file_name).write_text(text)


@pytest.fixture
def reader(tmp_path: Path, modern_compose: dict[str, str]) -> Iterator[Reader]:
    try:
        base = find_base_image()
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    copy_source(tmp_path / "dkv")
    settings = {"DKV_IMAGE": NAME, "BASE_IMAGE": base, "DKV_BASE_IMAGE": base, "DKV_BACKUP_URL": ""}
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    reader = Reader(tmp_path / NAME, os.environ | modern_compose | settings | path)
    reader.directory.mkdir()
    (reader.directory / ".env").write_text(PORTS)
    dockerfile = PYTHON_DOCKERFILE.format(base=base).encode()
    run("docker", "build", "--tag", PYTHON_IMAGE, "-", input=dockerfile)
    try:
        yield reader
    finally:
        reader.shell(f"docker compose -p {NAME} down --volumes --remove-orphans --timeout 5")
        # The second step of the guide no longer mentions the volumes of the first.
        run("docker", "volume", "rm", "--force", f"{NAME}_dkv-data", f"{NAME}_dkv-restore-guard")
        images = (f"{NAME}-app", f"{NAME}:{__version__}", NAME, PYTHON_IMAGE)
        run("docker", "image", "rm", "--force", *images)


def test_application_uses_one_service_and_then_the_secured_cluster(reader: Reader) -> None:
    reader.follow("Add dkv to your project")
    reader.shell(f"docker compose down && docker volume rm {NAME}_dkv-data")
    with pytest.raises(AssertionError, match="restore-guard"):
        reader.shell("timeout 60 docker compose run --rm dkv")
    reader.follow("Include the secured cluster")
    reader.follow("Connect an application")

    assert reader.shell("docker compose run --rm app id -u") == "1000"
    secret = reader.directory / "dkv.env"
    assert secret.stat().st_mode & 0o077 == 0
    assert reader.shell("git init --quiet && git check-ignore dkv.env") == "dkv.env"
    assert re.search(r"-----END [A-Z ]+-----'\n\Z", secret.read_text()), "text follows the bundle"
    with pytest.raises(AssertionError, match="denied"):
        reader.shell("docker compose run --rm app dkvctl put other value")

    reader.shell("docker compose down && docker compose up --detach && docker compose wait app")
    assert reader.shell("docker compose run --rm ctl get app/runs") == "2"
    assert reader.shell("docker compose port dashboard 24280") == "127.0.0.1:24280"

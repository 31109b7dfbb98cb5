"""Finds Docker Compose, and the base image on which tests build dkv's image."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.support.external.external_commands import MissingPrerequisiteError

COMPOSE_DIRECTORY = Path(__file__).resolve().parents[3] / "compose"


def find_compose_command() -> list[str]:
    """Return `docker compose` or `docker-compose`, or raise `MissingPrerequisiteError`."""
    for command in (["docker", "compose"], ["docker-compose"]):
        with suppress(OSError):
            if subprocess.run([*command, "version"], capture_output=True).returncode == 0:
                return command
    raise MissingPrerequisiteError("neither `docker compose` nor `docker-compose` is installed")


def find_modern_compose() -> list[str]:
    """Return a Compose of version 2.24 or newer, even if an older one comes first on the PATH.

    Raises:
        MissingPrerequisiteError: There is none.
    """
    # Try the features, because conda-forge's build reports its version as "dev".
    probe = b"include: []\nservices: {a: {image: a, env_file: [{path: a, required: false}]}}"
    programs = [[os.path.abspath(f"{path}/docker-compose")] for path in os.get_exec_path()]
    for command in (["docker", "compose"], *programs):
        with suppress(OSError):
            check = [*command, "--project-name=probe", "--file=-", "config"]
            if subprocess.run(check, input=probe, capture_output=True).returncode == 0:
                return command
    raise MissingPrerequisiteError(
        "Docker Compose 2.24 or newer is not installed; `.ci/run compose-test` installs it"
    )


def find_base_image() -> str:
    """Return $BASE_IMAGE, or else the image that `make compose-up` would use.

    Raises:
        MissingPrerequisiteError: Docker is not running, or no base image is available.
    """
    command = ["sh", str(COMPOSE_DIRECTORY / "base.sh"), os.environ.get("BASE_IMAGE", "")]
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode:
        raise MissingPrerequisiteError(result.stderr.strip())
    return result.stdout.strip()

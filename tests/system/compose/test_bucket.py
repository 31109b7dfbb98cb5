"""A deleted Compose cluster comes back from a bucket, and then loses more and more volumes."""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, eventually, run
from tests.system.compose.project import INITIAL_MEMBERS, Project

S3 = "dkv-bucket-test-s3"  # The name of the server's container, and of its network.
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "test-secret"}


def _start_s3(image: str, stack: ExitStack) -> None:
    weed = shutil.which("weed") or pytest.skip("weed (SeaweedFS) is not installed")
    run("docker", "network", "create", S3)
    stack.callback(run, "docker", "network", "rm", S3)
    run(
        *("docker", "run", "--detach", f"--name={S3}", f"--network={S3}"),
        *(f"--env={name}={value}" for name, value in CREDENTIALS.items()),
        *(f"--volume={weed}:/weed:ro", image, "/weed", "server", "-s3", "-dir=/tmp"),
        *("-ip=127.0.0.1", "-ip.bind=0.0.0.0", "-master.telemetry=false", "-master.peers=none"),
        *("-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.minFreeSpace=0"),
    )
    stack.callback(run, "docker", "rm", "--force", S3)
    shell = ("docker", "exec", "-i", S3, "/weed", "shell")
    commands = b"s3.bucket.create -name backups\ns3.bucket.list\n"
    eventually(lambda: "size:" in run(*shell, input=commands), "the bucket is listed")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    """A project on the network of an S3 server, which survives `docker compose down`."""
    overlay = tmp_path / "network.yaml"
    overlay.write_text(json.dumps({"networks": {"default": {"name": S3, "external": True}}}))
    with ExitStack() as stack:
        try:
            base = find_base_image()
            _start_s3(base, stack)
            project = stack.enter_context(closing(Project("dkv-bucket-test", base)))
        except MissingPrerequisiteError as error:
            pytest.skip(str(error))
        project.use_overlays(str(overlay))
        project.configure(DKV_BACKUP_URL="s3://backups/dkv", DKV_BACKUP_NO_ENCRYPTION="true")
        project.configure(AWS_ENDPOINT_URL=f"http://{S3}:8333", **CREDENTIALS)
        yield project


def _lose_volumes(project: Project, *nodes: str) -> None:
    project.compose("rm", "--stop", "--force", *nodes)
    run("docker", "volume", "rm", *(f"{project.name}_{node}" for node in nodes))
    project.compose("up", "--detach", "--no-deps", *nodes)


def _wait_log(project: Project, node: str, text: str) -> None:
    eventually(lambda: text in project.compose("logs", node), f"{node} logs {text}")


def _assert_serves_nobody(project: Project, waiting_nodes: tuple[str, ...]) -> None:
    for node in waiting_nodes:
        _wait_log(project, node, "waiting to join")
    with pytest.raises(AssertionError, match=f"exited with code {Exit.UNAVAILABLE}"):
        project.ctl("put", "greeting", "lost")


def test_deleted_cluster_comes_back_from_the_bucket(project: Project) -> None:
    project.make("compose-up")
    project.put_and_back_up("greeting", "older")
    project.make("compose-down", "VOLUMES=1")

    with pytest.raises(AssertionError, match="cannot read the identity"):
        project.make("compose-restore", "IDENTITY=missing")
    with pytest.raises(AssertionError, match="run make compose-restore"):
        project.make("compose-up", "WAIT_SECONDS=0")
    _assert_serves_nobody(project, INITIAL_MEMBERS)

    project.make("compose-restore")
    assert project.ctl("get", "greeting") == "older"
    _lose_volumes_after_the_restore(project)


def _lose_volumes_after_the_restore(project: Project) -> None:
    timeline, _revision = project.put_and_back_up("greeting", "newer")

    _lose_volumes(project, "n1")
    _wait_log(project, "n1", "member replace")
    project.ctl("member", "replace", "n1")
    eventually(lambda: project.ctl("health"), "n1 has rejoined")
    assert project.ctl("get", "greeting") == "newer"

    _lose_volumes(project, "n1", "n2")
    _assert_serves_nobody(project, ("n1", "n2"))
    assert project.ctl("get", "greeting", "--consistency=serializable") == "newer"

    _lose_volumes(project, *INITIAL_MEMBERS)
    _assert_serves_nobody(project, INITIAL_MEMBERS)
    project.make("compose-restore", f"TIMELINE={timeline}")
    assert project.ctl("get", "greeting") == "newer"

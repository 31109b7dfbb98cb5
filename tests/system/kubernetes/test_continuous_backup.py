"""The chart's backup agent, and restoring from its bucket, as described in docs/kubernetes.md."""

import json
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.external_commands import MissingPrerequisiteError, eventually
from tests.system.kubernetes.images import build_seaweedfs_image
from tests.system.kubernetes.namespace import ASSIGNED_IDS, Namespace

URL = "s3://backups/dkv"


@pytest.fixture
def s3_variables(new_namespace: Callable[[], Namespace]) -> dict[str, str]:
    """The environment variables for an S3 server that runs in a namespace of its own."""
    s3 = new_namespace()
    try:
        image = build_seaweedfs_image(s3.cluster)
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    eventually(lambda: s3.get("serviceaccount", "default"), "pods can be created")
    s3.apply(Path(__file__).with_name("seaweedfs.yaml").read_text().replace("IMAGE", image))
    s3.kubectl("wait", "--for=condition=Ready", "pod/s3", "--timeout=5m")
    s3.kubectl("exec", "-i", "s3", "--", "weed", "shell", input=b"s3.bucket.create -name backups\n")
    spec = s3.get("pod/s3")["spec"]
    address = s3.get("pod/s3")["status"]["podIP"]
    credentials = {variable["name"]: variable["value"] for variable in spec["containers"][0]["env"]}
    return {**credentials, "AWS_ENDPOINT_URL": f"http://{address}:8333"}


def _create_secrets(dkv: Namespace, s3_variables: dict[str, str]) -> None:
    dkv.apply_secrets()
    literals = (f"--from-literal={name}={value}" for name, value in s3_variables.items())
    dkv.kubectl("create", "secret", "generic", "dkv-bucket", *literals)


def _wait_until_backed_up(dkv: Namespace) -> None:
    """Write a key, and wait until its revision can be restored."""
    revision = json.loads(dkv.ctl("put", "marker", "x", "-o", "json"))["mod_revision"]

    def is_restorable() -> bool:
        output = dkv.kubectl(
            "exec", "deploy/dkv-backup", "--", "dkvctl", "backup", "list", "-o", "json"
        )
        return any(
            span["status"] == "restorable" and span["last_revision"] >= revision
            for timeline in json.loads(output)
            for span in timeline["ranges"]
        )

    eventually(is_restorable, f"revision {revision} is backed up")


def test_deleted_namespace_comes_back_from_the_bucket(
    new_namespace: Callable[[], Namespace], s3_variables: dict[str, str]
) -> None:
    old = new_namespace()
    [recipient] = re.findall(r"age1\w+", old.ctl_outside("backup", "keygen", "identity"))
    values = (
        *ASSIGNED_IDS,
        f"backup.url={URL}",
        f"backup.recipients={{{recipient}}}",
        "backup.credentialsSecret=dkv-bucket",
    )
    _create_secrets(old, s3_variables)
    old.apply_chart(*values)
    old.start_client()
    old.wait_healthy()
    _wait_until_backed_up(old)
    with old.workload() as workload, workload.step("changes are uploaded"):
        _wait_until_backed_up(old)
    _wait_until_backed_up(old)
    old.delete()
    eventually(lambda: not old.get("pods")["items"], "the pods are gone")

    new = new_namespace()
    _create_secrets(new, s3_variables)
    new.kubectl("create", "secret", "generic", "dkv-identity", "--from-file=identity")
    until = datetime.now(UTC) + timedelta(hours=1)
    restore = f"restore.url={URL},restore.until={until:%Y-%m-%dT%H:%M:%SZ}"
    new.apply_chart(*values, restore, "restore.identitySecret=dkv-identity")
    new.wait_healthy()
    _wait_until_backed_up(new)
    # A restored pod must restart without the identity, although there are now two timelines.
    new.kubectl("delete", "secret", "dkv-identity")
    new.delete_pods("dkv-0")
    new.apply_chart(*values)
    new.wait_rollout()

    items = map(json.loads, new.ctl("list", "load/", "-o", "jsonl").splitlines())
    restored = {item["key"]: item["value"] for item in items}
    acknowledged_puts = workload.report.acknowledged_puts
    print(f"  {len(acknowledged_puts):,} keys were acknowledged before the deletion")
    assert acknowledged_puts
    assert {key: restored.get(key) for key in acknowledged_puts} == acknowledged_puts


def test_agent_backs_up_to_the_volume(dkv: Namespace) -> None:
    dkv.install("backup.enabled=true")
    _wait_until_backed_up(dkv)
    dkv.kubectl("exec", "deploy/dkv-admin", "--", "dkvctl", "backup", "verify", "repository")

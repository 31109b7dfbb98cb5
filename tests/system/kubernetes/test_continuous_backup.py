"""The chart's backup agent, and restoring from its bucket, as in docs/kubernetes-recovery.md."""

import json
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.external.external_commands import MissingPrerequisiteError, eventually
from tests.system.kubernetes.images import build_seaweedfs_image
from tests.system.kubernetes.namespace import ASSIGNED_IDS, INITIAL_MEMBERS, Namespace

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


def _wait_until_backed_up(dkv: Namespace, marker: str = "x") -> str:
    """Write a key, wait until its revision can be restored, and return its timeline."""
    revision = json.loads(dkv.ctl("put", "marker", marker, "-o", "json"))["mod_revision"]

    def find_timeline() -> str | None:
        output = dkv.kubectl(
            "exec", "deploy/dkv-backup", "--", "dkvctl", "backup", "list", "-o", "json"
        )
        for timeline in json.loads(output):
            for span in timeline["ranges"]:
                if span["status"] == "restorable" and span["last_revision"] >= revision:
                    return timeline["timeline"]
        return None

    return eventually(find_timeline, f"revision {revision} is backed up")


def _restore_values(timeline: str) -> str:
    until = datetime.now(UTC) + timedelta(hours=1)
    return f"restore.url={URL},restore.timeline={timeline},restore.until={until:%Y-%m-%dT%H:%M:%SZ}"


def _start_repair(dkv: Namespace, *values: str) -> None:
    """Follow "Repair pods that have wrong values" in the chart's reference, up to the deletion."""
    dkv.upgrade("updateStrategy=OnDelete", *values, wait=False, reuse="--reset-then-reuse-values")
    dkv.remove_pods(*INITIAL_MEMBERS)
    eventually(lambda: dkv.get("pod", *INITIAL_MEMBERS), "the new pods exist")


def _finish_repair(dkv: Namespace) -> None:
    dkv.kubectl("wait", "--for=condition=Ready", "pod", *INITIAL_MEMBERS, "--timeout=5m")
    dkv.upgrade("updateStrategy=RollingUpdate")


def _assert_serves_nobody(dkv: Namespace, waiting_pods: tuple[str, ...]) -> None:
    for pod in waiting_pods:
        dkv.wait_log(pod, "waiting to join")
    with pytest.raises(AssertionError, match=f"exited with code {Exit.UNAVAILABLE}"):
        dkv.ctl("put", "marker", "lost")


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
    timeline = _wait_until_backed_up(old)
    old.delete()
    eventually(lambda: not old.get("pods")["items"], "the pods are gone")

    new = new_namespace()
    _abandon_a_restore_that_cannot_start(new, *values, _restore_values(timeline))
    _create_secrets(new, s3_variables)
    new.kubectl("create", "secret", "generic", "dkv-identity", "--from-file=identity")
    _start_repair(new, _restore_values(timeline), "restore.identitySecret=dkv-identity")
    _finish_repair(new)
    new.wait_healthy()
    _lose_volumes_before_the_deadline(new)
    # A restored pod must restart without the identity, although there is a newer timeline.
    new.kubectl("delete", "secret", "dkv-identity")
    new.delete_pods("dkv-0")

    items = map(json.loads, new.ctl("list", "load/", "-o", "jsonl").splitlines())
    restored = {item["key"]: item["value"] for item in items}
    acknowledged_puts = workload.report.acknowledged_puts
    print(f"  {len(acknowledged_puts):,} keys were acknowledged before the deletion")
    assert acknowledged_puts
    assert {key: restored.get(key) for key in acknowledged_puts} == acknowledged_puts


def _abandon_a_restore_that_cannot_start(dkv: Namespace, *values: str) -> None:
    """Without the bucket's Secret, `dkv restore` never runs, and leaves no mark on a volume."""
    dkv.apply_secrets()
    dkv.install_chart(*values, wait=False)
    eventually(lambda: dkv.get("pod", *INITIAL_MEMBERS), "the pods exist")
    # These pods never become ready, so only the next repair switches the strategy back.
    _start_repair(dkv, "restore.url=,restore.until=,restore.timeline=")
    _assert_serves_nobody(dkv, INITIAL_MEMBERS)


def _lose_volumes_before_the_deadline(dkv: Namespace) -> None:
    timeline = _wait_until_backed_up(dkv, "newer")

    dkv.lose_volumes("dkv-0")
    dkv.wait_log("dkv-0", "member replace")
    dkv.ctl("member", "replace", "dkv-0")
    dkv.wait_rollout()
    dkv.wait_healthy()
    assert dkv.ctl("get", "marker") == "newer"

    dkv.lose_volumes("dkv-0", "dkv-1")
    _assert_serves_nobody(dkv, ("dkv-0", "dkv-1"))
    assert dkv.ctl("get", "marker", "--consistency=serializable") == "newer"

    # The last member goes first. Otherwise dkv-0 could still find it, and not look at the bucket.
    dkv.lose_volumes("dkv-2")
    dkv.lose_volumes("dkv-0")
    dkv.wait_log("dkv-0", "restore.supersede", container="restore")
    _assert_serves_nobody(dkv, ("dkv-1", "dkv-2"))
    _start_repair(dkv, f"restore.timeline={timeline}")
    _finish_repair(dkv)
    dkv.wait_healthy()
    assert dkv.ctl("get", "marker") == "newer"


def test_agent_backs_up_to_the_volume(dkv: Namespace) -> None:
    dkv.install("backup.enabled=true")
    _wait_until_backed_up(dkv)
    dkv.kubectl("exec", "deploy/dkv-admin", "--", "dkvctl", "backup", "verify", "repository")

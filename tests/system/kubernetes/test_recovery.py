"""Recovery from a lost volume and from a backup, as described in docs/kubernetes-recovery.md."""

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace


def test_pod_with_lost_volume_rejoins_after_member_replace(dkv: Namespace) -> None:
    dkv.install()
    with dkv.workload() as workload:
        pod, _term = dkv.leader()
        uid = dkv.uid(pod)
        with workload.step(f"leader {pod} is deleted with its volume"):
            dkv.lose_volumes(pod)
            dkv.wait_log(pod, "member replace")
        assert dkv.uid(pod) != uid
        assert not dkv.get("pod", pod)["status"]["containerStatuses"][0]["ready"]
        with workload.step("dkvctl member replace"):
            dkv.ctl("member", "replace", pod)
            dkv.wait_replaced(pod, uid)
    assert dkv.restarts(pod) == 0
    assert workload.report.errors == []


def test_cluster_that_loses_all_volumes_starts_empty_only_on_purpose(dkv: Namespace) -> None:
    dkv.install()
    dkv.ctl("put", "greeting", "hello")
    dkv.lose_volumes(*INITIAL_MEMBERS)
    dkv.wait_log("dkv-0", "restore-guard")
    assert not dkv.get("statefulset", "dkv")["status"].get("readyReplicas")
    # A restore must accept the ConfigMap, although Helm has not created it.
    dkv.upgrade("restore.until=2020-01-31T12:00:00Z", wait=False)

    dkv.helm("uninstall", "dkv", "--wait")
    dkv.follow("Uninstall the chart")
    dkv.install_chart()
    assert "greeting" not in dkv.ctl("list")


def test_upgrade_turns_bootstrapping_off_only_after_a_pod_was_ready(dkv: Namespace) -> None:
    dkv.install_chart("initialMembers=1", "replicas=1", wait=False)  # The Secrets are missing.
    dkv.upgrade(wait=False)
    assert "dkv-restore-guard" not in dkv.kubectl("get", "configmaps")
    dkv.apply_secrets()
    dkv.wait_rollout()
    dkv.upgrade()
    for revision in ("2", "3"):
        dkv.helm("rollback", "dkv", revision, "--wait")
    dkv.lose_volumes("dkv-0")
    dkv.wait_log("dkv-0", "restore-guard")


def _save_snapshot(dkv: Namespace, destination: Path) -> None:
    command = ("exec", "deploy/dkv-admin", "--", "dkvctl", "snapshot", "save", "-")
    with destination.open("wb") as file:
        dkv.kubectl(*command, capture_output=False, stdout=file)


def _restore(dkv: Namespace, backup: Path) -> None:
    # Until this time, the first pod waits for a backup on stdin.
    until = datetime.now(UTC) + timedelta(hours=1)
    dkv.apply_secrets()
    dkv.install_chart(f"restore.until={until:%Y-%m-%dT%H:%M:%SZ}", wait=False)
    for state in ("create", "jsonpath={.status.initContainerStatuses[0].state.running}"):
        dkv.kubectl("wait", "pod/dkv-0", "--for", state, "--timeout=5m")
    with backup.open("rb") as file:
        dkv.kubectl("attach", "-i", "dkv-0", "-c", "restore", stdin=file)
    dkv.wait_rollout()


def test_snapshot_is_restored_into_new_namespace(
    new_namespace: Callable[[], Namespace], tmp_path: Path
) -> None:
    backup = tmp_path / "backup.dkv"
    old = new_namespace()
    old.install()
    with old.workload() as workload:
        workload.wait_for_progress()
        acknowledged_puts = workload.report.acknowledged_puts
        with workload.step("a snapshot"):
            _save_snapshot(old, backup)
    old.delete()

    new = new_namespace()
    _restore(new, backup)
    new.start_client()
    with new.workload() as workload, workload.step("restore.until is unset"):
        new.upgrade("restore.until=")
        new.wait_rollout()
    items = map(json.loads, new.ctl("list", "load/", "-o", "jsonl").splitlines())
    restored = {item["key"]: item["value"] for item in items}
    print(f"  {len(acknowledged_puts):,} keys were acknowledged before the backup")
    assert acknowledged_puts
    assert {key: restored.get(key) for key in acknowledged_puts} == acknowledged_puts

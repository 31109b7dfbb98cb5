"""Continuous backup to S3: restoring several members, confidentiality, and an idle cluster."""

import base64
import json
import shutil
import subprocess
from pathlib import Path
from random import Random

import pytest

from tests.support.backup.deployment import AgentProcess, EncryptedRepository
from tests.support.backup.s3_server import S3Server
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore_flags
from tests.system.backup.workload import Workload

pytestmark = pytest.mark.nightly

INTERVAL = "--interval=200ms"


@pytest.fixture
def repository(server: S3Server, tmp_path: Path) -> EncryptedRepository:
    return EncryptedRepository(server, tmp_path)


def list_timelines(repository: EncryptedRepository) -> set[str]:
    output = repository.run("dkvctl", "-ojson", "backup", "list", repository.url)
    return {timeline["timeline"] for timeline in json.loads(output)}


def test_restore_while_objects_arrive_forms_a_cluster_with_a_new_timeline(
    repository: EncryptedRepository, cluster: Cluster, tmp_path: Path
) -> None:
    workload = Workload(cluster, Random(1))
    restored = Cluster(tmp_path / "restored", options=["--initial-cluster-state=existing"])
    with AgentProcess(repository, cluster, INTERVAL) as agent:
        with workload.running():
            workload.wait_for_writes()
            agent.wait_until_caught_up()
            output = repository.restore(restored, "n1")
            workload.wait_for_writes()
        agent.wait_until_caught_up()
    cluster.stop()
    (old_timeline,) = list_timelines(repository)
    revision = int(output.split(", revision ")[1].split()[0])
    assert revision < workload.history.revision

    with restored:
        restored.start()
        for name in restored.names:
            with restored.client(name) as kv:
                workload.assert_restored(kv, revision)
        with restored.client() as kv, AgentProcess(repository, restored, INTERVAL) as agent:
            agent.wait_until_caught_up()
            kv.delete_prefix(b"random/")
            kv.put(b"second", b"timeline")
            new_items = list(kv.list(b"", full=True))
            agent.wait_until_caught_up()
    (new_timeline,) = list_timelines(repository) - {old_timeline}

    command = repository.restore_command(Cluster(tmp_path / "ambiguous", size=1), "n1")
    refusal = repository.shell.run(*command)
    assert refusal.returncode != 0
    assert b"--timeline" in refusal.stderr
    with (
        repository.restored_node(tmp_path / "new", f"--timeline={new_timeline}") as node,
        node.client() as kv,
    ):
        assert list(kv.list(b"", full=True)) == new_items
    with (
        repository.restored_node(
            tmp_path / "old",
            f"--timeline={old_timeline}",
            f"--to-revision={workload.history.revision}",
        ) as node,
        node.client() as kv,
    ):
        workload.assert_restored(kv, workload.history.revision)


@pytest.mark.skipif(not shutil.which("age"), reason="age is not installed")
def test_bucket_is_readable_only_after_decryption_with_the_age_tool(
    repository: EncryptedRepository, node: Cluster, tmp_path: Path
) -> None:
    with node.client() as kv:
        kv.put(b"key-in-base", b"value-in-base")
        with AgentProcess(repository, node, INTERVAL) as agent:
            agent.wait_until_caught_up()
            kv.put(b"key-in-segment", b"value-in-segment")
            kv.access.grant("reader", read=[b"granted-prefix"])
            agent.wait_until_caught_up()
    objects = repository.download()
    decrypt = ["age", "--decrypt", f"--identity={repository.identity}"]
    decrypted = {name: subprocess.check_output(decrypt, input=objects[name]) for name in objects}

    stored = b"".join(name.encode() + data for name, data in objects.items())
    for (
        secret
    ) in b"key-in-base value-in-base key-in-segment value-in-segment granted-prefix".split():
        assert secret in b"".join(decrypted.values())
        for encoded in (secret, secret.hex().encode(), base64.b64encode(secret)):
            assert encoded not in stored

    (base,) = (data for name, data in decrypted.items() if "snapshot" in name)
    with Cluster(tmp_path / "restored", size=1) as restored:
        flags = restore_flags(restored, "n1")
        result = repository.shell.run("dkv", "restore", "-", *flags, input_data=base)
        assert result.returncode == 0, result.stderr
        restored.start()
        with restored.client() as kv:
            assert [item.value for item in kv.list(b"")] == [b"value-in-base"]


def test_idle_cluster_causes_no_uploads(repository: EncryptedRepository, cluster: Cluster) -> None:
    with cluster.client() as kv:
        lease = kv.lease_grant(3_600)
        kv.put(b"key", b"value", lease=lease)
        with AgentProcess(repository, cluster, INTERVAL, "--snapshot-interval=1s") as agent:
            agent.wait_until_caught_up()
            objects = repository.download()
            assert objects
            # Elections and lease renewals add log entries, but nothing to back up.
            agent.kill()
            cluster.stop(cluster.leader())
            agent.start()
            for _ in range(6):
                kv.lease_renew(lease)
                agent.wait_until_caught_up()
            assert agent.read_metric("uploaded_bytes_total") == 0
    assert repository.download() == objects

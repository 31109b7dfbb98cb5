"""Obsolete formats are refused without being modified, and dkv 0.4.0 can convert them.

"Level" is the cluster's feature level, like etcd's cluster version. Level 2 is no longer supported.

`RELEASES` holds files that old releases wrote, and `sample_node` describes their contents.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from dkv.protocol import ops
from tests.storage.golden import RELEASES, sample_node
from tests.support.platforms import linux_only
from tests.support.processes.cluster import Cluster
from tests.support.processes.insecure_dkvctl import run_dkvctl
from tests.support.processes.releases import (
    COMMIT_0_4_0,
    extract_commit,
    has_commit,
    use_source,
)
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(not has_commit(COMMIT_0_4_0), reason="git lacks dkv 0.4.0"),
    linux_only("dkv 0.4.0"),
]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        extract_commit(COMMIT_0_4_0, tmp_path / "0.4.0")
        yield cluster


def use_0_4(cluster: Cluster) -> None:
    use_source(cluster, cluster.directory / "0.4.0")


def restore(cluster: Cluster, backup: Path) -> subprocess.CompletedProcess[str]:
    options = ("--name", "--data-dir", "--initial-cluster=", "--insecure")
    flags = [flag for flag in cluster.flags("n1") if flag.startswith(options)]
    command = [*cluster.launcher("n1"), "restore", str(backup), *flags]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def read_data_files(directory: Path) -> list[bytes]:
    # The watermark file records the log's commit index, so that a node can detect lost entries.
    return [(directory / name).read_bytes() for name in ("log.db", "state.db", "watermark")]


def raise_level_with_0_4(cluster: Cluster) -> None:
    use_0_4(cluster)
    cluster.start()
    with cluster.client() as kv:
        wait_until(lambda: kv.execute(ops.MemberList()).result["level"] == 3, "level 3")
    cluster.wait_serving()
    assert set(cluster.stop().values()) == {0}
    use_source(cluster, None)


def test_backup_format_1_is_refused_until_0_4_converts_it(cluster: Cluster, tmp_path: Path) -> None:
    backup = RELEASES / "0.1" / "backup.dkv"
    result = restore(cluster, backup)
    assert result.returncode == ExitCode.MISCONFIGURED
    assert "restore it with dkv 0.4" in result.stderr
    assert not cluster.data_dir("n1").exists()

    use_0_4(cluster)
    restore(cluster, backup).check_returncode()
    cluster.start()
    cluster.wait_serving()
    run_dkvctl(cluster, "snapshot", "save", str(tmp_path / "new.dkv"))
    cluster.kill("n1")
    shutil.rmtree(cluster.data_dir("n1"))

    use_source(cluster, None)
    restore(cluster, tmp_path / "new.dkv").check_returncode()
    cluster.start()
    with cluster.client() as kv:
        restored = {item.key: item.value for item in kv.list()}
        assert kv.delete_prefix(b"") > 1
        run_dkvctl(cluster, "import", str(RELEASES / "0.1" / "export.jsonl"))
        assert {item.key: item.value for item in kv.list()} == restored


def test_a_directory_at_level_2_is_refused_until_0_4_upgrades_it(
    cluster: Cluster,
) -> None:
    directory = cluster.data_dir("n1")
    sample_node.extract_directory(RELEASES / "0.3" / "directory.tar.gz", directory)
    before = read_data_files(directory)
    cluster.start()
    assert cluster.wait("n1") == ExitCode.WRONG_DIRECTORY
    assert "Run dkv 0.4" in cluster.read_log("n1")
    assert read_data_files(directory) == before

    raise_level_with_0_4(cluster)
    cluster.start()
    cluster.wait_serving()
    expected = json.loads((RELEASES / "0.3" / "expected.json").read_text())
    assert sample_node.read_leases(cluster) == sample_node.LEASES
    # A session recognizes a retry by a digest of its operations, which was shorter at level 2. The
    # retry must still get the recorded response ("answer").
    assert (
        sample_node.send_session_write(cluster, expected["session"]["session"])
        == expected["session"]["answer"]
    )
    with cluster.client() as kv:
        assert kv.put(b"new", b"v").revision == expected["revision"] + 1


def test_a_new_member_never_replays_entries_of_level_2(cluster: Cluster) -> None:
    def add_member(name: str) -> None:
        cluster.prepare_join(name)
        with cluster.client("n1") as kv:
            kv.execute(ops.MemberAdd(name=name, learner=True))
        cluster.start(name)

    use_0_4(cluster)
    cluster.start(feature_level_max="2")
    with cluster.client() as kv:
        kv.put(b"key", b"value")
    add_member("n2")
    assert cluster.wait("n2") == ExitCode.WRONG_DIRECTORY
    assert "Run dkv 0.4" in cluster.read_log("n2")

    cluster.stop("n1")
    raise_level_with_0_4(cluster)
    cluster.start("n1", initial_cluster_state="existing")
    add_member("n3")
    with cluster.client("n3") as kv:
        assert kv.count(b"key") == 1
        assert kv.status()["consensus"]["counters"]["snapshots_installed"] == 1

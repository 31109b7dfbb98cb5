"""A stolen key stays out of real nodes, whatever happens to the cluster and to its certificates."""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.client import Client, Denied
from dkv.errors import ExitCode
from tests.system.real.churn import Operator
from tests.system.real.cluster import PATIENCE_S, Cluster
from tests.system.real.releases import COMMIT_0_3_0, Mixed, has_commit, lay_out
from tests.system.real.strangers import wait_until
from tests.system.real.test_access import Terminal
from tests.system.real.test_backup import restore_all


def steal(cluster: Cluster, name: str) -> None:
    """Copy a client's pair to thief.*."""
    for suffix in ("cert", "key"):
        shutil.copy(cluster.folder / f"certs/{name}.{suffix}", cluster.folder / f"thief.{suffix}")


def assert_denied(thief: Client) -> None:
    with pytest.raises(Denied, match="revoked"):
        thief.put("web/k", "forged")
    with pytest.raises(Denied, match="revoked"):
        thief.get("web/k")


def assert_only_the_owner_gets_in(cluster: Cluster) -> None:
    for node in cluster.processes:
        with cluster.client(node, who="../thief") as thief:
            assert_denied(thief)
        with cluster.client(node, who="web") as web:
            web.put("web/k", node)
            with pytest.raises(Denied, match="no grant"):
                web.get("secret")


def revoke_while_connected(cluster: Cluster, ctl: Terminal) -> None:
    with ExitStack() as opened, ThreadPoolExecutor() as pool:
        thieves = [opened.enter_context(cluster.client(x, who="../thief")) for x in cluster.names]
        for thief in thieves:
            thief.put("web/k", "before")
        watching = [pool.submit(x.watch("web/idle").next, PATIENCE_S) for x in thieves]
        ctl.run("certs revoke web --dir DIR")
        for thief in thieves:
            assert_denied(thief)
        assert [type(each.exception()) for each in watching] == [Denied] * 3


def add_member_by_snapshot(cluster: Cluster) -> None:
    with cluster.client(cluster.leader()) as kv:
        last = kv.status()["log"]["last"]

        def is_trimmed() -> bool:
            kv.put("filler", "")
            return bool(kv.status()["log"]["base"] > last)

        wait_until(is_trimmed, "the log has lost the revocation")
    added = Operator(cluster).grow()
    with cluster.client(added) as kv:
        kv.get("k")
        assert kv.status()["consensus"]["counters"]["snapshots_installed"] == 1


def test_a_revoked_key_stays_out(tmp_path: Path) -> None:
    backup = tmp_path / "later.dkv"
    with Cluster(tmp_path / "old", options=["--log-keep-entries=32"]) as cluster:
        cluster.start()
        cluster.wait_serving()
        ctl = Terminal(cluster, "web")
        ctl.run("certs client web --dir DIR")
        ctl.run("access grant web --write web/")
        steal(cluster, "web")
        stolen = ctl.certificate()
        revoke_while_connected(cluster, ctl)

        ctl.run("certs renew web --dir DIR")
        assert ctl.certificate().curve_key != stolen.curve_key
        assert_only_the_owner_gets_in(cluster)

        # A copy of the folder from before would renew the stolen key, and certificates are public.
        later = ctl.certificate().serial + 1
        renewed = cluster.authority.certify("web", stolen.curve_key, "writer", later, 1)
        (cluster.folder / "thief.cert").write_bytes(renewed.text)
        assert_only_the_owner_gets_in(cluster)

        for name in cluster.names:
            cluster.kill(name)
        cluster.start()
        assert_only_the_owner_gets_in(cluster)

        add_member_by_snapshot(cluster)
        assert_only_the_owner_gets_in(cluster)
        ctl.run(f"snapshot save {backup}", endpoint=cluster.endpoints("n4")[0])

    with Cluster(tmp_path / "new", size=1) as new:
        shutil.rmtree(new.folder / "certs")
        shutil.copytree(cluster.folder / "certs", new.folder / "certs")
        for path in cluster.folder.glob("thief.*"):
            shutil.copy(path, new.folder)
        restore_all(new, backup)
        new.start()
        assert_only_the_owner_gets_in(new)


@pytest.mark.skipif(not has_commit(COMMIT_0_3_0), reason="git does not have 0.3.0")
def test_0_3_0_neither_saves_nor_restores_nor_serves_without_the_grants(tmp_path: Path) -> None:
    earlier, backup = lay_out(COMMIT_0_3_0, tmp_path / "0.3.0"), tmp_path / "a.dkv"

    def run_old(program: str, *words: str) -> "subprocess.CompletedProcess[str]":
        command = [sys.executable, "-m", f"cli.{program}.main", *words]
        return subprocess.run(command, cwd=earlier, capture_output=True, text=True, check=False)

    with Mixed(tmp_path / "cluster", size=1) as cluster:
        cluster.start()
        with cluster.client() as kv:
            kv.access_require(True)
        files = [f"--{name}={path}" for name, path in cluster.client_options().items()]
        saved = run_old(
            "ctl", "snapshot", "save", str(backup), *files, "--endpoint", *cluster.endpoints()
        )
        assert "grant_bytes_max" in saved.stderr
        assert not backup.exists()

        Terminal(cluster, "web").run(f"snapshot save {backup}")
        flags = "--name=n1", "--initial-cluster=n1=h:1", "--insecure"
        assert "has format 4" in run_old("node", "restore", str(backup), *flags).stderr

        cluster.kill("n1")
        shutil.rmtree(cluster.data_dir("n1"))
        restore_all(cluster, backup)
        cluster.earlier, cluster.old = earlier, frozenset(cluster.names)
        cluster.start()
        assert cluster.wait("n1") == ExitCode.NEWER_NEEDED

"""A stolen key stays out of real nodes, whatever happens to the cluster and to its certificates."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.client import Client, Denied
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.restore import restore_all
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.security.test_access import Terminal


def steal(cluster: Cluster, name: str) -> None:
    """Copy a client's pair to thief.*."""
    for suffix in ("cert", "key"):
        shutil.copy(
            cluster.directory / f"certs/{name}.{suffix}", cluster.directory / f"thief.{suffix}"
        )


def assert_denied(thief: Client) -> None:
    with pytest.raises(Denied, match="revoked"):
        thief.put("web/k", "forged")
    with pytest.raises(Denied, match="revoked"):
        thief.get("web/k")


def assert_only_the_owner_gets_in(cluster: Cluster) -> None:
    for node in cluster.processes:
        with cluster.client(node, principal="../thief") as thief:
            assert_denied(thief)
        with cluster.client(node, principal="web") as web:
            web.put("web/k", node)
            with pytest.raises(Denied, match="no grant"):
                web.get("secret")


def revoke_while_connected(cluster: Cluster, ctl: Terminal) -> None:
    with ExitStack() as opened, ThreadPoolExecutor() as pool:
        thieves = [
            opened.enter_context(cluster.client(x, principal="../thief")) for x in cluster.names
        ]
        for thief in thieves:
            thief.put("web/k", "before")
        watching = [pool.submit(x.watch("web/idle").next, WAIT_TIMEOUT_S) for x in thieves]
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
    added = Operator(cluster).add_next()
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
        (cluster.directory / "thief.cert").write_bytes(renewed.text)
        assert_only_the_owner_gets_in(cluster)

        for name in cluster.names:
            cluster.kill(name)
        cluster.start()
        assert_only_the_owner_gets_in(cluster)

        add_member_by_snapshot(cluster)
        assert_only_the_owner_gets_in(cluster)
        ctl.run(f"snapshot save {backup}", endpoint=cluster.endpoints("n4")[0])

    with Cluster(tmp_path / "new", size=1) as new:
        shutil.rmtree(new.directory / "certs")
        shutil.copytree(cluster.directory / "certs", new.directory / "certs")
        for path in cluster.directory.glob("thief.*"):
            shutil.copy(path, new.directory)
        restore_all(new, backup)
        new.start()
        assert_only_the_owner_gets_in(new)

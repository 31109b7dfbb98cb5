"""A revoked key stays revoked across renewals, restarts, snapshots and a restore from backup.

In command lines, DIR stands for the directory of the certificate authority (CA).
"""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.client import Client, Denied
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.restore import restore_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.security.in_process_ctl import InProcessCtl


def steal_credentials(cluster: Cluster, name: str) -> None:
    """Copy a client's certificate and key out of certs/, for use as the principal "../attacker"."""
    for suffix in ("cert", "key"):
        shutil.copy(
            cluster.directory / f"certs/{name}.{suffix}", cluster.directory / f"attacker.{suffix}"
        )


def assert_denied(attacker: Client) -> None:
    with pytest.raises(Denied, match="revoked"):
        attacker.put("web/k", "forged")
    with pytest.raises(Denied, match="revoked"):
        attacker.get("web/k")


def assert_only_new_key_works(cluster: Cluster) -> None:
    for node in cluster.processes:
        with cluster.client(node, principal="../attacker") as attacker:
            assert_denied(attacker)
        with cluster.client(node, principal="web") as web:
            web.put("web/k", node)
            with pytest.raises(Denied, match='"secret"'):
                web.get("secret")


def revoke_while_connected(cluster: Cluster, ctl: InProcessCtl) -> None:
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        attackers = [
            stack.enter_context(cluster.client(node, principal="../attacker"))
            for node in cluster.names
        ]
        for attacker in attackers:
            attacker.put("web/k", "before")
        watch_futures = [
            pool.submit(attacker.watch("web/idle").next, WAIT_TIMEOUT_S) for attacker in attackers
        ]
        ctl.run("certs revoke web --dir DIR")
        for attacker in attackers:
            assert_denied(attacker)
        assert [type(future.exception()) for future in watch_futures] == [Denied] * 3


def add_member_by_snapshot(cluster: Cluster) -> None:
    with cluster.client(cluster.leader()) as kv:
        last_index = kv.status().log.last_index

        def is_trimmed() -> bool:
            kv.put("filler", "")
            return bool(kv.status().log.base_index > last_index)

        wait_until(is_trimmed, "the revocation is trimmed from the log")
    # Add and start node n4.
    new_member = Operator(cluster).add_next()
    with cluster.client(new_member) as kv:
        kv.get("k")
        assert kv.status().consensus.counters["snapshots_installed"] == 1


def test_revoked_key_stays_revoked(tmp_path: Path) -> None:
    backup = tmp_path / "later.dkv"
    with Cluster(tmp_path / "old", options=["--log-keep-entries=32"]) as cluster:
        cluster.start()
        cluster.wait_serving()
        ctl = InProcessCtl(cluster, "web")
        ctl.run("certs client web --dir DIR")
        ctl.run("access grant web --write web/")
        steal_credentials(cluster, "web")
        stolen_cert = ctl.certificate()
        revoke_while_connected(cluster, ctl)

        ctl.run("certs renew web --dir DIR")
        assert ctl.certificate().curve_key != stolen_cert.curve_key
        assert_only_new_key_works(cluster)

        # An outdated copy of the CA directory would issue a newer certificate for the stolen key.
        # Certificates are public, so the attacker could obtain it.
        newer_serial = ctl.certificate().serial + 1
        renewed_cert = cluster.authority.certify(
            "web", stolen_cert.curve_key, "client", newer_serial, 1
        )
        (cluster.directory / "attacker.cert").write_bytes(renewed_cert.text)
        assert_only_new_key_works(cluster)

        for name in cluster.names:
            cluster.kill(name)
        cluster.start()
        assert_only_new_key_works(cluster)

        add_member_by_snapshot(cluster)
        assert_only_new_key_works(cluster)
        ctl.run(f"snapshot save {backup}", endpoint=cluster.endpoints("n4")[0])

    with Cluster(tmp_path / "new", size=1) as restored_cluster:
        shutil.rmtree(restored_cluster.directory / "certs")
        shutil.copytree(cluster.directory / "certs", restored_cluster.directory / "certs")
        for path in cluster.directory.glob("attacker.*"):
            shutil.copy(path, restored_cluster.directory)
        restore_cluster(restored_cluster, backup)
        restored_cluster.start()
        assert_only_new_key_works(restored_cluster)

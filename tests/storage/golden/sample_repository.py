"""Records an encrypted continuous backup, and the state at each of its restore points."""

import shutil
from pathlib import Path
from typing import Any

from dkv._protocol import ops
from dkv.client import Client
from dkv_services.backup.encryption import AgeIdentity
from tests.storage.golden import sample_node
from tests.support.processes.cluster import Cluster
from tests.support.processes.insecure_dkvctl import run_dkvctl

_LEASE = 7


def record_repository(scratch: Path, directory: Path) -> dict[str, Any]:
    """Back up a node to `directory`, with at least one object of each kind.

    Returns:
        The keys at some restore points, and the newest leases and access rules.
    """
    identity = AgeIdentity.generate()
    identity.save(directory / "repository.identity")
    command = ("backup", "run", str(scratch / "repository"), "--once", "--create")
    points = []
    with Cluster(scratch, size=1, secure=False) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            for write in _write_base, _write_changes, _write_gap, _write_lease_and_rules:
                write(kv)
                run_dkvctl(cluster, *command, f"--recipient={identity.recipient}")
                points.append({"revision": kv.page(b"").store_revision, "keys": read_keys(kv)})
        # As separate files, the objects' long names could exceed the path limit of Windows.
        shutil.make_archive(str(directory / "repository"), "zip", scratch / "repository")
        return {"points": points, **read_leases_and_rules(cluster)}


def read_keys(kv: Client) -> dict[str, str]:
    return {item.key.decode(): item.text for item in kv.list()}


def read_leases_and_rules(cluster: Cluster) -> dict[str, Any]:
    return {
        "leases": sorted(sample_node.read_leases(cluster)),
        "access": sample_node.read_access(cluster),
    }


def _write_base(kv: Client) -> None:
    kv.put("a", "1")
    kv.put("b", "1")


def _write_changes(kv: Client) -> None:
    kv.put("a", "2")
    kv.delete("b")


def _write_gap(kv: Client) -> None:
    kv.put("a", "3")
    kv.compact(kv.put("a", "4").mod_revision)


def _write_lease_and_rules(kv: Client) -> None:
    kv.execute(ops.LeaseGrant(lease=_LEASE, ttl_ms=sample_node.LEASE_TTL_MS))
    kv.execute(ops.Put(key=b"leased", value=b"1", lease=_LEASE))
    kv.put("b", "2")
    kv.execute(ops.AccessRoleGrant(name="@web", start=b"a", end=b"b"))

"""A program that leaks long leases cannot stop etcdctl's locks, and the metric announces it."""

from pathlib import Path

import pytest

from dkv._protocol.results import BackupLease
from dkv_actors.core.kv.leases import NO_OWNER
from dkv_actors.core.kv.reads.backup import backup_metadata
from dkv_actors.core.limits import MAX_LEASES, RESERVED_LEASES
from dkv_services.backup.file_format import header_from_metadata, pack_backup
from dkv_services.etcd.errors import RESOURCE_EXHAUSTED, EtcdError
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.etcd.ports import CertFiles
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import read_metric
from tests.support.processes.restore import restore_cluster
from tests.system.etcd.etcdctl import Etcdctl, run_in_background

pytestmark = pytest.mark.nightly
LONG_LEASES = MAX_LEASES - RESERVED_LEASES
GRANTED_LEASES = 100  # The others are restored, which is much faster.


def write_backup(file: Path, lease_count: int) -> Path:
    header = header_from_metadata(backup_metadata(create_bootstrapped_replica().state), 1)
    leases = tuple(BackupLease(1 + index, 3_600_000, NO_OWNER) for index in range(lease_count))
    file.write_bytes(b"".join(pack_backup(header._replace(leases=leases), [])))
    return file


@pytest.mark.parametrize("is_open", [True, False], ids=["open port", "shared user"])
def test_locks_work_after_long_leases_have_filled_the_rest(tmp_path: Path, is_open: bool) -> None:
    options = ["--etcd-open"] if is_open else ["--etcd-client-cert-auth", "--etcd-shared-user=apps"]
    count = LONG_LEASES if is_open else LONG_LEASES // 2
    with Cluster(tmp_path, 1, etcd="https", metrics=True, options=options) as cluster:
        restore_cluster(cluster, write_backup(tmp_path / "backup.dkv", count - GRANTED_LEASES))
        cluster.serve()
        flags = [f"--cacert={cluster.etcd.ca}"]
        pair = None
        if not is_open:
            cluster.ctl("access user add apps --role writer")
            pair = CertFiles(*cluster.etcd.other.issue("web"))
            flags += [f"--cert={pair[0]}", f"--key={pair[1]}"]
        etcdctl = Etcdctl(f"https://{cluster.etcd.address()}", *flags)

        with cluster.etcd.tls_grpc(pair) as etcd:
            for _ in range(GRANTED_LEASES):
                etcd("Lease.LeaseGrant", TTL=3_600)
            with pytest.raises(EtcdError, match="TTL above 60 s") as refusal:
                etcd("Lease.LeaseGrant", TTL=61)
            assert refusal.value.code == RESOURCE_EXHAUSTED
            assert read_metric(cluster, "n1", "dkv_state_lease_usage_ratio") == 1
            assert etcdctl("lease list")[:3] == ["found", str(count), "leases"]
            # Without a lease, the service grants one itself.
            assert etcd("Lock.Lock", name=b"service")["key"].startswith(b"service/")

        assert etcdctl("lock name echo locked") == ["locked"]
        with run_in_background(etcdctl.command("elect election me")) as candidate:
            assert candidate.read_lines(2)[1] == "me"

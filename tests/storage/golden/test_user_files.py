"""The credentials, queues and schedules that earlier releases have stored open, whole."""

import json
import tarfile
from datetime import datetime

import msgspec
import pytest

from dkv._security.identity import load_identity
from dkv.client._config.bundle import load_bundle
from dkv.client._config.contexts import Context, all_contexts
from dkv.recipes import ScheduledTask, WorkQueue
from dkv.testing import MemoryCluster
from dkv_services.admin.scheduled_jobs import list_jobs
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.x509_files import X509Issuer
from tests.storage.golden import sample_node
from tests.storage.golden.sample_user_files import ENDPOINT, PASSPHRASE
from tests.support.compatibility.releases import RELEASES
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def samples(name):
    files = sorted(RELEASES.glob(f"*/{name}"))
    assert files
    return pytest.mark.parametrize("sample", files, ids=[file.parent.name for file in files])


def read_files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def credentials(sample, tmp_path):
    with tarfile.open(sample) as tar:
        for member in filter(tarfile.TarInfo.isfile, tar):
            path = tmp_path / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(tar.extractfile(member).read())
            path.chmod(member.mode)
    return tmp_path


@pytest.mark.ci
@samples("credentials.tar.gz")
def test_ca_directory_is_complete_and_still_signs(credentials):
    certs = credentials / "certs"
    # The certificates expire, so the test stays in their time.
    now_s = load_bundle(credentials / "web.dkvkey").certificate.not_before + 86_400
    roles = {
        "server": "server",
        "n1": "node",
        "admin": "admin",
        "web": "client",
        "locked": "client",
    }
    before = read_files(certs)
    with CertificateDirectory(certs, now_s * 1000, lambda _path: PASSPHRASE) as ca:
        assert ca.ensure_authority() == ""
        assert {name: ca.certify(name, role).action for name, role in roles.items()} == (
            dict.fromkeys(roles, "")
        )
        assert [name for name in ca.newest_by_name() if ca.is_name_revoked(name)] == ["gone"]
        assert X509Issuer(ca).ensure_cluster(["n1"], ["n1.example"], None).count("unchanged") == 3
        assert before.items() <= read_files(certs).items()
        ca.certify("new", "client")
    for name, role in (roles | {"new": "client"}).items():
        files = (certs / f"{name}.cert", certs / f"{name}.key", certs / "trust")
        identity = load_identity(*files, now_s, roles=(role,), passphrase=PASSPHRASE)
        assert identity.certificate.name == name


@samples("credentials.tar.gz")
def test_bundle_has_its_identity_and_endpoint(credentials):
    bundle = load_bundle(credentials / "web.dkvkey")
    files = (credentials / "certs" / name for name in ("web.cert", "web.key", "trust"))
    assert bundle.identity(bundle.certificate.not_before) == load_identity(*files, None)
    assert bundle.endpoints == (ENDPOINT,)


@samples("credentials.tar.gz")
def test_contexts_have_their_settings(credentials, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(credentials / "config"))
    files = (f"/sample/certs/{name}" for name in ("admin.cert", "admin.key", "trust"))
    admin = Context("admin", (ENDPOINT,), *files)
    assert all_contexts() == ([admin, Context("web", (), bundle="/sample/web.dkvkey")], "admin")


@pytest.mark.ci
@samples("queue.tar.gz")
def test_jobs_keep_their_order_ids_and_failures(sample, tmp_path):
    ids = json.loads(sample.with_name("queue.json").read_text())

    def drain(queue):
        jobs = []
        while job := queue.claim(timeout=0):
            with job:
                assert job.id == ids[job.text]
                jobs.append((job.text, job.attempt, job.interrupted))
        return jobs

    with Cluster(tmp_path, size=1, secure=False) as cluster:
        sample_node.extract_directory(sample, cluster.data_dir("n1"))
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            queue = WorkQueue(kv, "emails", max_attempts=2)
            assert drain(queue) == [
                ("interrupted", 1, True),
                ("retried", 2, False),
                ("waiting", 1, False),
            ]
            assert queue.count() == 1
            for lease in list(kv.leases()):  # This ends the delay.
                kv.lease_revoke(lease)
            assert drain(WorkQueue(kv, "emails")) == [("delayed", 2, False)]
            assert drain(queue.dead_letters) == [("dead", 1, False)]


@samples("schedules.json")
def test_records_of_schedules_are_read_whole(sample):
    records = json.loads(sample.read_text())
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for name, record in records.items():
            kv.put(name, record)
        jobs = list_jobs(kv, b"jobs/")
    assert [(job.name, job.outcome) for job in jobs] == [
        (b"jobs/failed", "failed"),
        (b"jobs/new", None),
        (b"jobs/skipped", "succeeded"),
        (b"jobs/succeeded", "succeeded"),
    ]
    for job in jobs:
        assert msgspec.to_builtins(job.record) == json.loads(records[job.name.decode()])


@samples("schedules.json")
def test_task_resumes_from_its_record(sample):
    record = json.loads(sample.read_text())["jobs/failed"]
    runs = []
    with MemoryCluster() as cluster:
        kv = cluster.client()
        kv.put("jobs/failed", record)
        with ScheduledTask(kv, "jobs/failed", runs.append, every=2):
            wait_until(lambda: runs, "the missed run")
            [job] = list_jobs(kv, b"jobs/")
    # A task without a record would have skipped nothing.
    assert job.record.skipped.first == datetime.fromisoformat(json.loads(record)["next_due"])


@samples("schedule_controls.json")
def test_pauses_and_triggered_runs_are_read_whole(sample):
    keys = json.loads(sample.read_text())
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for key, value in keys.items():
            kv.put(key, value)
        endless, resumed, timed = list_jobs(kv, b"jobs/")
    assert endless.last_pause.until is None
    assert not resumed.active_pause(timed.last_pause.until)
    assert timed.active_pause(resumed.last_pause.until)
    assert (timed.outcome, timed.latest_attempt.requested_by) == ("succeeded", "insecure")
    assert msgspec.to_builtins(timed.record) == json.loads(keys["jobs/timed"])

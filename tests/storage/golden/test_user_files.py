"""The credentials, schedules and locks that earlier releases have stored open, whole."""

import json
import tarfile
import time
from datetime import UTC, datetime

import msgspec
import pytest

from dkv._schedule_record import parse_record
from dkv._security.identity import load_identity
from dkv._security.trust_file import load_trust
from dkv.client._config.bundle import load_bundle
from dkv.client._config.contexts import Context, all_contexts
from dkv.recipes import Discovery, ReadWriteLock, ScheduledTask
from dkv.recipes._scheduled_task.entry_list import _Listing
from dkv.recipes._scheduled_task.status import parse_statuses
from dkv.testing import MemoryCluster
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.certs.rotation import rotate
from dkv_services.certs.x509_files import X509Issuer
from tests.support.compatibility.releases import samples
from tests.support.compatibility.user_files.credentials import ENDPOINT, PASSPHRASE
from tests.support.compatibility.user_files.holders import locks
from tests.support.compatibility.user_files.recording import DAY_S
from tests.support.compatibility.user_files.schedules import beat
from tests.support.waiting import wait_until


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


@samples("rotation.tar.gz")
def test_rotation_of_the_ca_continues(credentials):
    certs = credentials / "certs"
    old = load_identity(certs / "admin.cert", certs / "admin.key", certs / "trust", None)
    now_s = old.certificate.not_before + DAY_S
    announced = (certs / "n1.key.next").read_bytes()
    for step in ("clients", "nodes", "finish"):
        with CertificateDirectory(certs, now_s * 1000, lambda _path: "") as ca:
            assert list(rotate(ca, step, {}, lambda _path: ""))
    assert (certs / "n1.key").read_bytes() == announced
    assert len(load_trust(certs / "trust").authorities) == 1
    for name, role in {"n1": "node", "server": "server", "admin": "admin"}.items():
        files = (certs / f"{name}.cert", certs / f"{name}.key", certs / "trust")
        assert load_identity(*files, now_s, roles=(role,)).certificate.name == name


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


@samples("schedules.json")
def test_records_of_schedules_are_read_whole(sample):
    records = json.loads(sample.read_text())
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for name, record in records.items():
            kv.put(name, record)
        statuses = parse_statuses(kv.list("jobs/", full=True), datetime.now(UTC))
    assert [(status.name, status.outcome) for status in statuses] == [
        ("jobs/failed", "failed"),
        ("jobs/new", None),
        ("jobs/skipped", "succeeded"),
        ("jobs/succeeded", "succeeded"),
    ]
    for record in records.values():
        assert msgspec.to_builtins(parse_record(record.encode())) == json.loads(record)


@samples("schedules.json")
def test_task_resumes_from_its_record(sample):
    record = json.loads(sample.read_text())["jobs/failed"]
    runs = []
    with MemoryCluster() as cluster:
        kv = cluster.client()
        kv.put("jobs/failed", record)
        with ScheduledTask(kv, "jobs/failed", runs.append, every=2):
            wait_until(lambda: runs, "the missed run")
            resumed = parse_record(kv.get("jobs/failed").value)
    # A task without a record would have skipped nothing.
    assert resumed.skipped.first == datetime.fromisoformat(json.loads(record)["next_due"])


@samples("schedule_controls.json")
def test_pauses_and_triggered_runs_are_read_whole(sample):
    keys = json.loads(sample.read_text())
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for key, value in keys.items():
            kv.put(key, value)
        items = list(kv.list("jobs/", full=True))
    resumed_at = parse_statuses(items, datetime.max.replace(tzinfo=UTC))[1].resumed_at
    endless, resumed, timed = parse_statuses(items, resumed_at)
    assert endless.pause.until is None
    assert not resumed.pause
    assert timed.pause.until > resumed_at
    assert (timed.outcome, timed.last_run.requested_by) == ("succeeded", "insecure")
    record = keys["jobs/timed"]
    assert msgspec.to_builtins(parse_record(record.encode())) == json.loads(record)


@samples("schedule_work.json")
def test_replica_takes_up_a_waiting_request(kv):
    [request] = kv.list("jobs/requested/.control/request-")
    with ScheduledTask(kv, "jobs/requested", bool, cron="0 0 29 2 *"):
        claim = wait_until(lambda: kv.get(request.key).value, "the request's claim")
    assert json.loads(claim)["requested_by"] == "insecure"


@samples("schedule_work.json")
def test_unfinished_run_keeps_the_failure_before_it(kv):
    record = parse_record(kv.get("jobs/running").value)
    assert record.running_attempt.due > record.previous_failure.due
    assert record.previous_failure.error == "KeyError"
    assert msgspec.to_builtins(record) == kv.get("jobs/running").json()


@samples("beat.json")
def test_beat_makes_up_only_the_entry_that_it_had_kept(memory, kv):
    item = kv.get("shop/.beat-entries")
    assert msgspec.to_builtins(msgspec.json.decode(item.value, type=_Listing)) == item.json()
    # Go to a noon at which both entries have missed a run, and the next one is far away.
    earliest_s = max(time.time(), item.json()["written_at"]) + DAY_S
    memory.advance(earliest_s + (DAY_S / 2 - earliest_s) % DAY_S - time.time())
    with beat(kv, "kept", "removed") as sent:
        wait_until(lambda: sent, "the missed run")
        wait_until(lambda: "removed" in kv.get(item.key).json()["entries"], "the entry's return")
    assert sent == ["kept"]
    returned = kv.get("shop/removed").json()
    assert datetime.fromisoformat(returned["since"]) > datetime.fromtimestamp(
        earliest_s - DAY_S, UTC
    )


@samples("holders.json")
def test_holders_still_exclude_others_and_are_found(kv):
    assert [name for name, lock in locks(kv).items() if lock.acquire(timeout=0)] == ["read"]
    assert ReadWriteLock(kv, "read").write().acquire(timeout=0) is None
    assert ReadWriteLock(kv, "write").read().acquire(timeout=0) is None
    assert kv.election("election").leader().value == b"leader"
    with Discovery(kv, "service", decode=bytes.decode) as discovery:
        assert discovery.instances == ["address"]

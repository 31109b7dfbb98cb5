"""Running applications move from etcd to dkv and back, by the commands of the migration runbook."""

import json
import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from tests.support.etcd.api_server import NAMESPACE, ApiServer
from tests.support.external.external_commands import eventually
from tests.support.processes.machine import Machine
from tests.system.etcd.applications.patroni import NAMES, Patroni
from tests.system.etcd.applications.runbook import MOVES, Runbook

pytestmark = pytest.mark.nightly

# Watches of Secrets are served from the API server's cache, and those of ConfigMaps by the store.
KINDS = ("secrets", "configmaps")
# A person who follows the runbook takes longer than Patroni's TTL.
WAIT_FOR_EXPIRY = "until etcdctl lease list | grep 'found 0 leases'; do sleep 1; done"


@pytest.fixture
def runbook(tmp_path: Path) -> Iterator[Runbook]:
    with closing(Runbook(tmp_path / "hosts")) as runbook:
        runbook.prepare()
        yield runbook


def read(runbook: Runbook, key: bytes) -> Any:
    with runbook.client() as etcd:
        [item] = etcd("KV.Range", key=key)["kvs"]
        return item


def put(runbook: Runbook, key: bytes) -> int:
    with runbook.client() as etcd:
        return etcd("KV.Put", key=key, value=b"v")["header"]["revision"]


def wait_for_start(host: Machine) -> str:
    """Return the log reason that tells whether a node waits for a cluster or creates one."""
    reasons = re.compile(" (joining|bootstrapping|ready): ")
    return eventually(lambda: reasons.search(host.log(f"dkv@{host.name}")), "the node starts")[1]


def assert_nobody_is_admitted(runbook: Runbook) -> None:
    for host in runbook.hosts:
        assert ":2379" not in host.run("cat /etc/dkv/env")
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host.ip, 2379))


def test_rehearsal_uses_the_real_settings_and_the_move_keeps_the_revision(runbook: Runbook) -> None:
    n1 = runbook.hosts[0]
    put(runbook, b"before-rehearsal")
    restore, start, create_user, compare, clean_up = runbook.steps("Rehearse the move")
    runbook.run(restore)
    n1.run("echo DKV_ELECTION_TIMEOUT_MS=1 >> /etc/dkv/env")
    assert "election" in n1.attempt(start.commands).stdout
    for host in runbook.hosts:
        host.run(r"printf 'DKV_ELECTION_TIMEOUT_MS=5000\nDKV_TXN_OPS_MAX=1024\n' >> /etc/dkv/env")
    with n1.second_terminal(start.commands):
        runbook.run(create_user, compare)
    runbook.run(clean_up)

    revision = put(runbook, b"after-rehearsal")
    runbook.follow(MOVES[0])
    assert read(runbook, b"after-rehearsal")["mod_revision"] == revision
    with runbook.client() as etcd:
        puts = [{"request_put": {"key": b"%d" % n}} for n in range(200)]
        assert etcd("KV.Txn", success=puts)["header"]["revision"] == revision + 1


def test_continuing_after_a_failed_restore_admits_nobody(runbook: Runbook) -> None:
    revision = put(runbook, b"key")
    cut_off, record, restore, switch, _create_user, _compare, admit = runbook.steps(MOVES[0])
    runbook.run(cut_off, record)
    # After a usage error, nothing in the data directory shows that a restore was intended.
    assert runbook.fails(restore._replace(commands=restore.commands.replace("--name", "--typo")))
    runbook.run(switch)
    for host in runbook.hosts:
        assert wait_for_start(host) == "joining"
    # The next two steps wait for dkv, so the operator interrupts them.
    assert runbook.fails(admit)
    assert_nobody_is_admitted(runbook)

    runbook.follow("Cancel the move")
    assert read(runbook, b"key")["mod_revision"] == revision


def test_continuing_with_different_keys_admits_nobody(runbook: Runbook) -> None:
    put(runbook, b"key")
    *steps, compare, admit = runbook.steps(MOVES[0])
    runbook.run(*steps, compare)
    for host in runbook.hosts:
        host.run("""sed -i 's/"key"/"other"/' keys.before""")
    assert runbook.fails(compare)
    assert runbook.fails(admit)
    assert_nobody_is_admitted(runbook)


@contextmanager
def keep_creating(api: ApiServer, kind: str) -> Iterator[list[Any]]:
    """Create objects in the background, and yield the growing list of acknowledged ones."""
    created: list[Any] = []
    stop = Event()

    def create() -> None:
        numbers = count()
        while not stop.wait(0.1):
            document = {"metadata": {"name": f"object-{next(numbers)}"}}
            with suppress(OSError):
                status, body = api.request(f"{NAMESPACE}/{kind}?timeout=5s", "POST", document)
                if status == 201:
                    created.append(json.loads(body))

    with ThreadPoolExecutor() as pool:
        future = pool.submit(create)
        try:
            yield created
        finally:
            stop.set()
            future.result()


def wait_for_writes(created: list[Any]) -> None:
    target = len(created) + 20
    eventually(lambda: len(created) >= target, "the API server writes")


def versions(objects: list[Any]) -> list[tuple[int, str]]:
    return [(int(o["metadata"]["resourceVersion"]), o["metadata"]["name"]) for o in objects]


def cache_initialisations(api: ApiServer) -> list[str]:
    """Return the metrics that count how often each resource's watch cache has listed the store."""
    metrics = api.request("/metrics")[1].decode()
    return re.findall(r"apiserver_watch_cache_initializations_total{.*", metrics)


def test_api_server_loses_nothing_and_does_not_relist(runbook: Runbook, tmp_path: Path) -> None:
    cert, key = runbook.issue("kube-apiserver-etcd-client")
    urls = [f"https://{address}" for address in runbook.addresses]
    with closing(ApiServer(tmp_path, urls)) as api, ExitStack() as stack:
        # After a compaction, idle watches would relist even if etcd were merely restarted.
        api.start(
            f"--etcd-cafile={runbook.authority.file} --etcd-certfile={cert} --etcd-keyfile={key} "
            "--etcd-compaction-interval=1h --event-ttl=1h"
        )
        api("/api/v1/namespaces", "POST", {"metadata": {"name": "t"}})
        api.create("events", "leased", involvedObject={"namespace": "t"})
        leased = read(runbook, b"/registry/events/t/leased")
        assert leased["lease"] >= 2**62
        watches = {kind: stack.enter_context(api.watch(kind)) for kind in KINDS}

        with ExitStack() as writers:
            created = {kind: writers.enter_context(keep_creating(api, kind)) for kind in KINDS}
            wait_for_writes(created["secrets"])
            initialisations = cache_initialisations(api)
            assert initialisations
            for move in MOVES:
                runbook.follow(move)
                for kind in KINDS:
                    wait_for_writes(created[kind])
                    # A consistent list waits until the watch cache has caught up.
                    assert api.names(kind)
                eventually(lambda: api("/api/v1/pods"), "an idle watch has resumed")
                assert read(runbook, leased["key"]) == leased
                with runbook.client() as etcd:
                    assert etcd("Lease.LeaseTimeToLive", ID=leased["lease"])["TTL"] > 0

        for kind in KINDS:
            stored = sorted(versions(api(f"{NAMESPACE}/{kind}")["items"]))
            assert set(versions(created[kind])) <= set(stored)
            assert versions([next(watches[kind])["object"] for _ in stored]) == stored
        assert cache_initialisations(api) == initialisations


def wait_until_replicated(servers: Patroni, primary: str) -> None:
    """Wait until a row, and a setting that goes through the store, have reached all servers."""
    servers.sql(primary, "insert into t values (1)")
    rows = int(servers.sql(primary, "select count(*) from t"))
    eventually(lambda: servers.ctl(f"edit-config --force --pg work_mem={rows}MB"), "it is saved")
    query = "select count(*), current_setting('work_mem') from t"
    eventually(
        lambda: {servers.sql(name, query) for name in NAMES} == {f"{rows}|{rows}MB"},
        "all servers have the row and the setting",
    )
    roles = dict.fromkeys(NAMES, "Replica") | {primary: "Leader"}
    eventually(
        lambda: {m["Member"]: m["Role"] for m in json.loads(servers.ctl("list -f json"))} == roles,
        "all members are registered",
    )


@pytest.mark.parametrize(
    ("mode", "leases"), [("paused", "survive"), ("paused", "expire"), ("failsafe", "expire")]
)
def test_postgresql_does_not_fail_over(
    runbook: Runbook, tmp_path: Path, mode: str, leases: str
) -> None:
    cert, key = map(str, runbook.issue("*.db.example"))
    tls = {"protocol": "https", "cacert": str(runbook.authority.file), "cert": cert, "key": key}
    with closing(Patroni(tmp_path, runbook.addresses, **tls)) as servers:
        for name in NAMES:
            servers.start(name)
        [primary] = eventually(servers.primaries, "a primary is elected")
        servers.sql(primary, "create table t (n int)")
        # A replica misses changes to settings while it is being cloned.
        eventually(lambda: servers.ctl("list").count("streaming") == 2, "the replicas have started")
        if mode == "failsafe":
            servers.ctl("edit-config --force --set failsafe_mode=true")
        wait_until_replicated(servers, primary)
        assert read(runbook, b"/service/demo/leader")["lease"] >= 2**62
        # A demotion restarts the server, even if it is promoted again afterwards.
        started = servers.sql(primary, "select pg_postmaster_start_time()")

        for move in MOVES:
            if mode == "paused":
                servers.ctl("pause --wait")
            runbook.follow(move, WAIT_FOR_EXPIRY if leases == "expire" else "")
            wait_until_replicated(servers, primary)
            if mode == "paused":
                servers.ctl("resume --wait")
            assert servers.primaries() == [primary]
            assert servers.sql(primary, "select pg_postmaster_start_time()") == started
            with runbook.client() as etcd:
                members = etcd("Cluster.MemberList")["members"]
            urls = sorted(url for member in members for url in member["clientURLs"])
            assert urls == [f"https://{address}" for address in runbook.addresses]

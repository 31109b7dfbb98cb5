"""Kubernetes' API server on three secured nodes with the default limits, through one opened port
and through three. The 23 tests run in order, and build on each other."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice
from typing import Any

import pytest

from tests.support.etcd.cluster import EtcdCluster
from tests.system.etcd.api_server import NAMESPACE, ApiServer
from tests.system.kubernetes.namespace import eventually

pytestmark = pytest.mark.etcd_long

OBJECTS = 3_000
PODS = 200
MAPS = f"{NAMESPACE}/configmaps"
THINGS = "/apis/example.com/v1/namespaces/t/things"
THING = {"apiVersion": "example.com/v1", "kind": "Thing"}


@pytest.fixture(scope="module", params=[1, 3], ids=["one_port", "three_ports"])
def ports(request: pytest.FixtureRequest) -> list[str]:
    """The nodes whose ports the API server uses."""
    return ["n1", "n2", "n3"][: request.param]


@pytest.fixture(scope="module")
def store(ports: list[str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("dkv"), secure=True, options=["--etcd-open"]) as made:
        made.wait_timeout_s = 60
        yield made.serve()


@pytest.fixture(scope="module")
def api(
    store: EtcdCluster, ports: list[str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ApiServer]:
    urls = [f"http://{store.address(name)}" for name in ports]
    with closing(ApiServer(tmp_path_factory.mktemp("kubernetes"), urls)) as server:
        server.start()
        yield server


@pytest.fixture(scope="module")
def first_page(api: ApiServer) -> Any:
    """The beginning of a list. Later tests continue it."""
    return api(f"{MAPS}?limit=10")


def _continued(page: Any) -> str:
    return f"{MAPS}?limit=100000&continue={page['metadata']['continue']}"


def _write_twice(api: ApiServer, path: str, size: int, fields: dict[str, str]) -> None:
    """The event of the update has two values of this size."""
    made = api(
        path, "POST", {**fields, "metadata": {"name": f"b{size}"}, "data": {"v": "a" * size}}
    )
    api(f"{path}/b{size}", "PUT", {**made, "data": {"v": "b" * size}})
    assert api(f"{path}/b{size}")["data"]["v"].count("b") == size


def test_the_api_server_becomes_ready(api: ApiServer) -> None:
    assert api.ask("/readyz/etcd") == (200, b"ok")


def test_kubectl_writes_and_a_stale_update_conflicts(api: ApiServer) -> None:
    api.kubectl("create", "namespace", "t")
    api.kubectl("create", "configmap", "a", "--from-literal=x=1")
    assert api.ask(MAPS, "POST", {"metadata": {"name": "a"}})[0] == 409
    stale = api(f"{MAPS}/a")
    api.kubectl("apply", "-f-", sent={**stale, "metadata": {"name": "a"}, "data": {"x": "3"}})
    assert api(f"{MAPS}/a")["data"] == {"x": "3"}
    assert api.ask(f"{MAPS}/a", "PUT", stale)[0] == 409
    api.kubectl("delete", "configmap", "a")
    assert api.ask(f"{MAPS}/a")[0] == 404


@pytest.mark.parametrize("kind", ["configmaps", "secrets"], ids=["store", "cache"])
def test_a_watch_tells_creation_change_and_deletion(api: ApiServer, kind: str) -> None:
    labels = {"a": "b"}
    with api.watch(kind) as events:
        api.create(kind, "w")
        api(f"{NAMESPACE}/{kind}/w", "PUT", {"metadata": {"name": "w", "labels": labels}})
        api(f"{NAMESPACE}/{kind}/w", "DELETE")
        told = [(e["type"], e["object"]["metadata"].get("labels")) for e in islice(events, 3)]
    assert told == [("ADDED", None), ("MODIFIED", labels), ("DELETED", labels)]


def test_a_list_from_the_cache_sees_the_write_before_it(api: ApiServer) -> None:
    """A write of another kind moves the revision, so the cache must ask the store for progress."""
    for number in range(1, 21):
        api.create("secrets", f"s{number}")
        api.create("configmaps", f"x{number}")
        assert len(api.names("secrets")) == number
    reads = re.findall(r"^\w+consistent_read_total.*", api.ask("/metrics")[1].decode(), re.M)
    assert any('resource="secrets"' in line for line in reads)
    assert [line for line in reads if 'fallback="true"' in line] == []


def test_an_event_is_stored_with_a_lease(api: ApiServer, store: EtcdCluster) -> None:
    api.create("events", "e", involvedObject={"namespace": "t"})
    with store.client() as kv:
        assert kv.get("/registry/events/t/e").lease


def test_a_custom_resource_is_defined_and_used(api: ApiServer) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": "things.example.com"}, "spec": spec}
    api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "POST", definition)
    eventually(lambda: api(THINGS), "the definition is served")
    thing = {**THING, "metadata": {"name": "one"}, "size": 7}
    api.kubectl("apply", "--server-side", "-f-", sent=thing)
    assert api.kubectl("get", "things", "-ojsonpath={.items[0].size}") == "7"


@pytest.mark.parametrize("size", [1_000_000, 2**20 - 1])
def test_a_large_config_map_is_created_and_updated(api: ApiServer, size: int) -> None:
    _write_twice(api, MAPS, size, {})


def test_so_is_a_custom_resource_of_1_500_000_bytes(api: ApiServer) -> None:
    _write_twice(api, THINGS, 1_500_000, THING)


def test_many_objects_are_created_16_at_a_time(api: ApiServer) -> None:
    objects = [
        {"metadata": {"name": f"m{number:05}", "labels": {"many": "1"}}, "data": {"v": "x" * 1_000}}
        for number in range(OBJECTS)
    ]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda first: api.create_all("configmaps", objects[first::16]), range(16)))


def test_kubectl_lists_them_in_pages(api: ApiServer) -> None:
    listed = api.kubectl("get", "configmaps", "-lmany", "--chunk-size=500", "-oname")
    assert listed.split() == [f"configmap/m{number:05}" for number in range(OBJECTS)]


def test_all_pages_show_one_revision(api: ApiServer, first_page: Any) -> None:
    api.create("configmaps", "zz")
    api(f"{MAPS}/m00020", "DELETE")
    rest = [item["metadata"]["name"] for item in api(_continued(first_page))["items"]]
    assert ("m00020" in rest, "zz" in rest) == (True, False)
    assert len(rest) == first_page["metadata"]["remainingItemCount"]


def test_the_controller_manager_starts(api: ApiServer) -> None:
    api.start_controllers()


def test_a_deployment_gets_its_pods(api: ApiServer) -> None:
    api.kubectl("create", "deployment", "d", "--image=none", f"--replicas={PODS}")
    eventually(lambda: len(api.names("pods")) == PODS, "all pods exist")


def test_a_killed_leader_loses_no_write_and_a_watch_tells_each_once(
    api: ApiServer, store: EtcdCluster, ports: list[str]
) -> None:
    if ports == [store.leader()]:  # the only port must survive
        with store.client() as kv:
            kv.execute("leader_transfer", name="n2")
        eventually(lambda: store.leader() != "n1", "another node leads")
    leader = store.leader()
    statuses = {}
    slowest_s = 0.0
    with api.watch("secrets") as events, ThreadPoolExecutor(1) as pool:
        for number in range(240):
            if number == 40:
                pool.submit(store.kill, leader)
            name = f"f{number:04}"
            began = time.monotonic()
            sent = {"metadata": {"name": name}}
            statuses[name], _ = api.ask(f"{NAMESPACE}/secrets", "POST", sent)
            slowest_s = max(slowest_s, time.monotonic() - began)
        stored = [name for name in api.names("secrets") if name in statuses]
        told = [event["object"]["metadata"]["name"] for event in islice(events, len(stored))]
    written = {name for name, status in statuses.items() if status == 201}
    print(f"\n  {len(statuses) - len(written)} writes failed; the slowest took {slowest_s:.2f} s")
    assert leader not in store.processes
    assert max(statuses) in written
    assert written <= set(stored)
    assert sorted(told) == stored


def test_the_garbage_collector_deletes_the_pods(api: ApiServer) -> None:
    api.kubectl("delete", "deployment", "d")
    eventually(lambda: not api.names("pods"), "no pod exists")


def test_after_a_compaction_the_next_page_is_refused(api: ApiServer, first_page: Any) -> None:
    eventually(lambda: api.ask(_continued(first_page))[0] == 410, "the page has expired")


def test_so_is_a_watch_from_an_old_revision(api: ApiServer) -> None:
    with api.watch("configmaps", "2") as events:
        assert next(events)["object"]["code"] == 410


def test_the_event_has_expired(api: ApiServer) -> None:
    eventually(lambda: api.ask(f"{NAMESPACE}/events/e")[0] == 404, "the Event is gone")


def test_both_programs_outlast_an_idle_time(api: ApiServer) -> None:
    """The controller manager ends if it cannot renew its leadership. It renews every 2 s."""
    path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
    renewals: set[str] = set()

    def has_renewed_often() -> bool:
        renewals.add(api(path)["spec"]["renewTime"])
        return len(renewals) > 10

    eventually(has_renewed_often, "the controller manager has renewed ten times")
    assert [process.poll() for process in api.processes] == [None, None]


def test_their_logs_report_no_broken_watch_or_cache(api: ApiServer) -> None:
    assert api.ask("/readyz") == (200, b"ok")
    complaint = re.compile("PrevKv=nil|Cache consistency check failed|leaderelection lost")
    assert [line for line in api.lines() if complaint.search(line)] == []


def test_a_new_api_server_finds_the_objects(api: ApiServer) -> None:
    api.close()
    api.start()
    assert len(api(f"{MAPS}?labelSelector=many")["items"]) == OBJECTS - 1

"""A real Kubernetes API server that stores its data in three secured nodes with default limits.

`--etcd-open` allows etcd clients without credentials.
"""

import re
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path

import pytest

from dkv._protocol import ops
from tests.support.etcd.api_server import NAMESPACE, ApiServer
from tests.support.external.external_commands import eventually
from tests.support.processes.cluster import Cluster, StartCluster

pytestmark = pytest.mark.nightly

OBJECTS = 3_000
PODS = 200
CONFIG_MAPS = f"{NAMESPACE}/configmaps"
THINGS = "/apis/example.com/v1/namespaces/t/things"
THING = {"apiVersion": "example.com/v1", "kind": "Thing"}


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("dkv"), etcd="http", options=["--etcd-open"]) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="module")
def api(store: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with _run_api_server(tmp_path_factory.mktemp("kubernetes"), store, store.names) as server:
        yield server


@contextmanager
def _run_api_server(directory: Path, store: Cluster, nodes: Iterable[str]) -> Iterator[ApiServer]:
    """Run an API server on the etcd ports of `nodes`, and check its health and logs afterwards."""
    urls = [f"http://{store.etcd.address(name)}" for name in nodes]
    with closing(ApiServer(directory, urls)) as api:
        api.start()
        api.kubectl("create", "namespace", "t")
        yield api
        eventually(lambda: api.request("/readyz") == (200, b"ok"), "the API server is ready")
        error_pattern = re.compile("PrevKv=nil|Cache consistency check failed|leaderelection lost")
        assert [line for line in api.read_logs() if error_pattern.search(line)] == []


def _create_and_update(api: ApiServer, path: str, size: int, fields: dict[str, str]) -> None:
    """Create and update an object, so that the update's event has two values of `size` bytes."""
    resource = api(
        path, "POST", {**fields, "metadata": {"name": f"b{size}"}, "data": {"v": "a" * size}}
    )
    api(f"{path}/b{size}", "PUT", {**resource, "data": {"v": "b" * size}})
    assert api(f"{path}/b{size}")["data"]["v"].count("b") == size


def test_kubectl_writes_and_stale_update_conflicts(api: ApiServer) -> None:
    api.kubectl("create", "configmap", "a", "--from-literal=x=1")
    assert api.request(CONFIG_MAPS, "POST", {"metadata": {"name": "a"}})[0] == 409
    stale = api(f"{CONFIG_MAPS}/a")
    api.kubectl("apply", "-f-", document={**stale, "metadata": {"name": "a"}, "data": {"x": "3"}})
    assert api(f"{CONFIG_MAPS}/a")["data"] == {"x": "3"}
    assert api.request(f"{CONFIG_MAPS}/a", "PUT", stale)[0] == 409
    api.kubectl("delete", "configmap", "a")
    assert api.request(f"{CONFIG_MAPS}/a")[0] == 404


# The API server's watch cache is disabled for ConfigMaps, so their watches reach dkv.
@pytest.mark.parametrize("kind", ["configmaps", "secrets"], ids=["store", "cache"])
def test_watch_reports_create_update_and_delete(api: ApiServer, kind: str) -> None:
    labels = {"a": "b"}
    with api.watch(kind) as events:
        api.create(kind, "w")
        api(f"{NAMESPACE}/{kind}/w", "PUT", {"metadata": {"name": "w", "labels": labels}})
        api(f"{NAMESPACE}/{kind}/w", "DELETE")
        watch_events = [
            (e["type"], e["object"]["metadata"].get("labels")) for e in islice(events, 3)
        ]
    assert watch_events == [("ADDED", None), ("MODIFIED", labels), ("DELETED", labels)]


def test_cached_list_sees_preceding_write(api: ApiServer) -> None:
    """ConfigMap writes advance the revision without sending an event to the Secret cache.

    To serve a consistent list, the cache must learn that revision from a watch progress request.
    """
    for number in range(1, 21):
        api.create("secrets", f"s{number}")
        api.create("configmaps", f"x{number}")
        assert len(api.names("secrets")) == number
    reads = re.findall(r"^\w+consistent_read_total.*", api.request("/metrics")[1].decode(), re.M)
    assert any('resource="secrets"' in line for line in reads)
    assert [line for line in reads if 'fallback="true"' in line] == []


def test_event_expires_with_its_lease(api: ApiServer, store: Cluster) -> None:
    api.create("events", "e", involvedObject={"namespace": "t"})
    with store.client() as kv:
        assert kv.get("/registry/events/t/e").lease
    eventually(lambda: api.request(f"{NAMESPACE}/events/e")[0] == 404, "the Event is gone")


def test_custom_resource_can_be_defined_and_used(api: ApiServer) -> None:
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
    api.kubectl("apply", "--server-side", "-f-", document=thing)
    assert api.kubectl("get", "things", "-ojsonpath={.items[0].size}") == "7"
    _create_and_update(api, THINGS, 1_500_000, THING)


@pytest.mark.parametrize("size", [1_000_000, 2**20 - 1])
def test_large_config_map_is_created_and_updated(api: ApiServer, size: int) -> None:
    _create_and_update(api, CONFIG_MAPS, size, {})


def test_many_objects_are_listed_in_pages_and_after_a_restart(api: ApiServer) -> None:
    objects = [
        {"metadata": {"name": f"m{number:05}", "labels": {"many": "1"}}, "data": {"v": "x" * 1_000}}
        for number in range(OBJECTS)
    ]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda first: api.create_all("configmaps", objects[first::16]), range(16)))
    output = api.kubectl("get", "configmaps", "-lmany", "--chunk-size=500", "-oname")
    assert output.split() == [f"configmap/m{number:05}" for number in range(OBJECTS)]
    api.close()
    api.start()
    assert len(api(f"{CONFIG_MAPS}?labelSelector=many")["items"]) == OBJECTS


def test_pages_show_one_revision_until_it_is_compacted(api: ApiServer) -> None:
    for name in ("p1", "p2"):
        api.create("configmaps", name)
    first_page = api(f"{CONFIG_MAPS}?limit=1")["metadata"]
    api.create("configmaps", "p3")
    api(f"{CONFIG_MAPS}/p2", "DELETE")
    next_page = f"{CONFIG_MAPS}?limit=100000&continue={first_page['continue']}"
    rest = [item["metadata"]["name"] for item in api(next_page)["items"]]
    assert ("p2" in rest, "p3" in rest) == (True, False)
    assert len(rest) == first_page["remainingItemCount"]

    eventually(lambda: api.request(next_page)[0] == 410, "the page has expired")
    with api.watch("configmaps", "2") as events:
        assert next(events)["object"]["code"] == 410


@pytest.mark.parametrize("endpoint_nodes", [["n1"], ["n1", "n2", "n3"]], ids=",".join)
def test_control_plane_survives_failover(
    start_cluster: StartCluster, tmp_path: Path, endpoint_nodes: list[str]
) -> None:
    store = start_cluster(etcd="http", options=["--etcd-open"])
    with _run_api_server(tmp_path, store, endpoint_nodes) as api:
        api.start_controllers()
        api.kubectl("create", "deployment", "d", "--image=none", f"--replicas={PODS}")
        eventually(lambda: len(api.names("pods")) == PODS, "all pods exist")
        _check_failover(api, store, endpoint_nodes)
        api.kubectl("delete", "deployment", "d")
        eventually(lambda: not api.names("pods"), "the garbage collector deletes the pods")
        _check_idle_period(api)


def _check_failover(api: ApiServer, store: Cluster, endpoint_nodes: list[str]) -> None:
    """Kill dkv's leader, which must lose no write and duplicate no event."""
    if endpoint_nodes == [store.leader()]:  # Do not kill the API server's only endpoint.
        with store.client() as kv:
            kv.execute(ops.LeaderTransfer(name="n2"))
        eventually(lambda: store.leader() != "n1", "another node leads")
    leader = store.leader()
    statuses = {}
    with api.watch("secrets") as events, ThreadPoolExecutor(1) as pool:
        for number in range(240):
            if number == 40:
                pool.submit(store.kill, leader)
            name = f"f{number:04}"
            document = {"metadata": {"name": name}}
            statuses[name], _ = api.request(f"{NAMESPACE}/secrets", "POST", document)
        stored_names = [name for name in api.names("secrets") if name in statuses]
        watch_events = [
            event["object"]["metadata"]["name"] for event in islice(events, len(stored_names))
        ]
    acked_names = {name for name, status in statuses.items() if status == 201}
    assert leader not in store.processes
    assert max(statuses) in acked_names
    assert acked_names <= set(stored_names)
    assert sorted(watch_events) == stored_names


def _check_idle_period(api: ApiServer) -> None:
    """The controller manager renews its leader lease every 2 s, and exits if it cannot."""
    path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
    renewals: set[str] = set()

    def has_renewed_often() -> bool:
        renewals.add(api(path)["spec"]["renewTime"])
        return len(renewals) > 10

    eventually(has_renewed_often, "the controller manager has renewed ten times")
    assert [process.poll() for process in api.processes] == [None, None]


@pytest.mark.timeout(600)
def test_restart_loads_a_resource_of_140_mb(fresh_node: Cluster, tmp_path: Path) -> None:
    """The API server fills its cache with pages of 10,000 objects, whatever their size."""
    data = {"v": "a" * 200_000}
    with _run_api_server(tmp_path, fresh_node, ["n1"]) as api:
        api.create_all(
            "secrets", ({"metadata": {"name": f"s{n}"}, "stringData": data} for n in range(700))
        )
        api.close()
        api.start()
        from_cache = f"{NAMESPACE}/secrets?labelSelector=unused&resourceVersion=0"
        eventually(lambda: api.request(from_cache)[0] == 200, "the cache is loaded")
        with api.watch("secrets") as events:
            api.create("secrets", "new")
            assert next(events)["object"]["metadata"]["name"] == "new"

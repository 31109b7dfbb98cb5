"""The requests of a Kubernetes cluster: creating its objects, and then its steady traffic."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle, takewhile
from typing import NamedTuple

from benchmarks.api_server import objects
from benchmarks.api_server.client import CONNECTIONS, REQUEST_ERRORS, Client
from benchmarks.api_server.watchers import Watcher
from tests.support.etcd.api_server import NAMESPACE

_NODES = "/api/v1/nodes"
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
_PODS = f"{NAMESPACE}/pods"
_EVENTS = f"{NAMESPACE}/events"
_RENEWAL_INTERVAL_S = 10  # The kubelet's default.
_CREATORS = 32


class Size(NamedTuple):
    """The size of a cluster. The first `watchers` Nodes watch their own Pods, as kubelets do."""

    nodes: int
    pods: int
    watchers: int


@dataclass
class Outcomes:
    """The latencies of the successful requests, and the errors of the others."""

    latencies_ms: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def record(self, request: Callable[[], None], due_s: float | None = None) -> None:
        """Send a request. Its latency counts from the monotonic time `due_s` (default: now)."""
        start_s = due_s or time.monotonic()
        try:
            request()
        except REQUEST_ERRORS as error:
            self.errors.append(repr(error))
        else:
            self.latencies_ms.append((time.monotonic() - start_s) * 1_000)


class Load:
    """Sends requests, and tells each of the `watchers` which writes it must see."""

    def __init__(self, client: Client, size: Size) -> None:
        self._client = client
        self._size = size
        self._kubelets = [
            Watcher(client, _PODS, f"spec.nodeName={objects.node_name(number)}")
            for number in range(size.watchers)
        ]
        self._lease_watcher = Watcher(client, _LEASES)
        # The API server does not cache Events, so this watch resumes from the store's history.
        self._event_watcher = Watcher(client, _EVENTS, is_cached=False)
        self.watchers = [*self._kubelets, self._lease_watcher, self._event_watcher]
        self._lease_versions: dict[int, str] = {}
        self._nodes = cycle(range(size.nodes))
        self._watched_pods = cycle([pod for pod in range(size.pods) if self._kubelet_of(pod)])

    def create_objects(self) -> Outcomes:
        """Create the Nodes, their Leases and the Pods, as fast as possible."""
        requests = [
            *(partial(self._create_node, number) for number in range(self._size.nodes)),
            *(partial(self._create_lease, number) for number in range(self._size.nodes)),
            *(partial(self._create_pod, number) for number in range(self._size.pods)),
        ]
        outcomes = Outcomes()
        with ThreadPoolExecutor(_CREATORS) as pool:
            list(pool.map(outcomes.record, requests))
        return outcomes

    def run_during(self, action: Callable[[], None]) -> Outcomes:
        """Send steady traffic while `action` runs, whether or not the responses keep up."""
        requests = self._mix_requests()
        renewals_per_s = self._size.nodes / _RENEWAL_INTERVAL_S
        requests_per_s = renewals_per_s * len(requests) / requests.count(self._renew_lease)
        outcomes = Outcomes()
        due_s = time.monotonic()
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            running_action = pool.submit(action)
            futures = [running_action]
            for request in takewhile(lambda _: not running_action.done(), cycle(requests)):
                due_s += 1 / requests_per_s
                time.sleep(max(due_s - time.monotonic(), 0))
                futures.append(pool.submit(outcomes.record, request, due_s))
        for future in futures:
            future.result()
        return outcomes

    def is_served(self) -> bool:
        """Return whether a request of each kind succeeds."""
        outcomes = Outcomes()
        for request in set(self._mix_requests()):
            outcomes.record(request)
        return not outcomes.errors

    def count_pods(self) -> int:
        page = self._client.send(f"{_PODS}?limit=1")
        return len(page.items) + page.metadata.remaining_items

    def _mix_requests(self) -> list[Callable[[], None]]:
        """Return the requests that 1,000 Nodes send in one second."""
        writes = [self._update_pod, self._create_event, *[self._renew_lease] * 10]
        return [self._list_pods, *writes * 10]

    def _kubelet_of(self, pod: int) -> Watcher | None:
        node = pod % self._size.nodes
        return self._kubelets[node] if node < len(self._kubelets) else None

    def _create_node(self, number: int) -> None:
        self._client.send(_NODES, "POST", objects.node(number))

    def _create_lease(self, number: int) -> None:
        self._record_lease(number, self._client.send(_LEASES, "POST", objects.lease(number)))

    def _renew_lease(self) -> None:
        number = next(self._nodes)
        path = f"{_LEASES}/{objects.node_name(number)}"
        # Like a kubelet, read the Lease only if the previous renewal has not succeeded.
        version = self._lease_versions.pop(number, None)
        version = version or self._client.send(path).metadata.resource_version
        self._record_lease(number, self._client.send(path, "PUT", objects.lease(number, version)))

    def _record_lease(self, number: int, lease: objects.Resource) -> None:
        self._lease_versions[number] = lease.metadata.resource_version
        self._lease_watcher.history.writes.append(lease)

    def _create_pod(self, number: int) -> None:
        pod = self._client.send(_PODS, "POST", objects.pod(number, number % self._size.nodes))
        if kubelet := self._kubelet_of(number):
            kubelet.history.writes.append(pod)

    def _update_pod(self) -> None:
        number = next(self._watched_pods)
        path = f"{_PODS}/{objects.pod_name(number)}/status"
        pod = self._client.send(path, "PATCH", objects.pod_status())
        self._kubelet_of(number).history.writes.append(pod)

    def _create_event(self) -> None:
        event = self._client.send(_EVENTS, "POST", objects.event())
        self._event_watcher.history.writes.append(event)

    def _list_pods(self) -> None:
        """List consistently, for which the API server needs a progress notification."""
        self._client.send(self._kubelets[0].url)

"""Installation as described in docs/kubernetes.md, and access from outside Kubernetes."""

import json
import time

from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace


def test_fresh_install_serves_requests_and_passes_helm_test(dkv: Namespace) -> None:
    start = time.monotonic()
    dkv.apply_secrets()
    dkv.install_chart()
    dkv.ctl("put", "greeting", "hello")
    print(f"  time to the first put: {time.monotonic() - start:.1f} s")
    assert dkv.ctl("get", "greeting") == "hello"
    dkv.start_client()
    with dkv.workload() as workload, workload.step("helm test"):
        assert "Succeeded" in dkv.helm("test", "dkv")
    assert workload.report.errors == []


def test_dkvctl_works_through_a_single_node_port(dkv: Namespace) -> None:
    dkv.install("service.type=NodePort")
    ports = dkv.kubectl("get", "services", "-o", "jsonpath={..nodePort}")
    [port] = ports.split()
    outside = ("--endpoint", f"{dkv.cluster.node_address()}:{port}", "--certs", "certs")
    with dkv.workload() as workload:
        with workload.step("put and get from outside"):
            dkv.ctl_outside(*outside, "put", "greeting", "hello")
            assert dkv.ctl_outside(*outside, "get", "greeting") == "hello"
        with workload.step("status from outside"):
            rows = dkv.ctl_outside(*outside, "status", "-o", "jsonl").splitlines()
        with workload.step("health from outside"):
            dkv.ctl_outside(*outside, "health")
    assert tuple(json.loads(row)["node"] for row in rows) == INITIAL_MEMBERS

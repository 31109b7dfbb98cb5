"""Pods are deleted, and come back on their volumes with new addresses."""

from tests.system.kubernetes.namespace import CREDENTIALS, INITIAL_MEMBERS, Namespace

WRITE_MILLION_KEYS = f"""
from dkv.client import Client, Do
with Client("dkv:3000", timeout=120, **{CREDENTIALS}) as kv:
    for first in range(0, 4_000, 125):
        kv.txn(then=[Do.put("many/0/%d" % n, "x" * 32) for n in range(first, first + 125)])
    for part in range(1, 250):
        kv.copy("many/0/", "many/%d/" % part)
"""
PRINT_TAKEOVERS = f"""
import sys
from dkv.client import Client
for pod in sys.argv[1:]:
    with Client(pod + ".dkv-peers:3000", pin=True, timeout=120, **{CREDENTIALS}) as kv:
        print(kv.status().consensus.counters.get("transfer_elections", 0))
"""


def _count_transfer_elections(dkv: Namespace, pods: list[str]) -> int:
    """Return how many elections these pods have started because of a leadership transfer."""
    return sum(map(int, dkv.python(PRINT_TAKEOVERS, *pods).split()))


def test_deleting_the_leader_pod_transfers_leadership(dkv: Namespace) -> None:
    """In every other round, a follower's pod is replaced first, so that its IP address is new."""
    dkv.install()
    with dkv.workload() as workload:
        for number in range(4):
            leader, _term = dkv.leader()
            followers = [pod for pod in INITIAL_MEMBERS if pod != leader]
            if number % 2:
                dkv.delete_pods(followers[number // 2])
            transfer_elections = _count_transfer_elections(dkv, followers)
            with workload.step(f"leader {leader} is deleted"):
                dkv.delete_pods(leader)
            assert _count_transfer_elections(dkv, followers) > transfer_elections
    assert workload.report.errors == []


def test_rolling_restarts_fail_no_call(dkv: Namespace) -> None:
    dkv.install()
    with dkv.workload() as workload:
        for number in (1, 2):
            uids = {pod: dkv.uid(pod) for pod in reversed(INITIAL_MEMBERS)}
            dkv.kubectl("rollout", "restart", "statefulset/dkv")
            for pod, uid in uids.items():
                with workload.step(f"rolling restart {number} replaces {pod}"):
                    dkv.wait_replaced(pod, uid)
            dkv.wait_rollout()
    assert workload.report.errors == []


def test_cluster_recovers_after_all_pods_are_deleted(dkv: Namespace) -> None:
    dkv.install()
    with dkv.workload() as workload, workload.step("all pods are deleted"):
        dkv.delete_pods(*INITIAL_MEMBERS)


def test_probes_do_not_kill_node_that_loads_a_million_keys(dkv: Namespace) -> None:
    dkv.install()
    with dkv.workload() as workload:
        with workload.step("a million keys are written"):
            dkv.python(WRITE_MILLION_KEYS)
            dkv.wait_healthy()
        with workload.step("dkv-0 starts with them"):
            dkv.delete_pods("dkv-0")
        # With --pin, dkvctl uses only this endpoint, instead of discovering the other nodes.
        pin_options = ("--endpoint", "dkv-0.dkv-peers:3000", "--pin", "--timeout", "60s")
        count = ("list", "many/", "--count-only")
        assert dkv.kubectl("exec", "client", "--", "dkvctl", *pin_options, *count) == "1000000"
    assert [dkv.restarts(pod) for pod in INITIAL_MEMBERS] == [0, 0, 0]

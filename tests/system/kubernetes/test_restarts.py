"""Pods are deleted, and come back on their volumes with new addresses.

The `dkv` fixture is an empty Kubernetes namespace in which the test installs dkv. `checked_load`
runs clients during its block, and then checks that their history is linearizable.

`load.step` labels a phase of the test, and records its slowest put.
"""

from tests.system.kubernetes.load import Load, checked_load
from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace

# The minimum election timeout. A slower put indicates that a leadership transfer has failed.
SLOW_PUT_S = 0.5
WRITE_MILLION_KEYS = """
from dkv.client import Client, Do
files = {"cert": "/certs/admin.cert", "key": "/certs/admin.key", "cacert": "/certs/trust"}
with Client("dkv:3000", timeout=120, **files) as kv:
    for first in range(0, 4_000, 125):
        kv.txn(then=[Do.put(f"many/0/{n}", "x" * 32) for n in range(first, first + 125)])
    for part in range(1, 250):
        kv.copy("many/0/", f"many/{part}/")
"""


def _assert_no_disruption(load: Load) -> None:
    """Assert that no put failed and at most one step had a slow put. This needs an idle machine."""
    assert load.failed_puts() == []
    slow = [step.longest_put_s for step in load.steps if step.longest_put_s >= SLOW_PUT_S]
    assert len(slow) <= 1, f"{len(slow)} of {len(load.steps)} steps had a slow put: {slow}"


def test_deleting_the_leader_pod_does_not_disrupt_writes(dkv: Namespace) -> None:
    """In every other round, a follower's pod is replaced first, so that its IP address is new."""
    dkv.install()
    with checked_load(dkv) as load:
        leader, term = dkv.leader()
        for number in range(10):
            followers = [pod for pod in INITIAL_MEMBERS if pod != leader]
            pods = [followers[number // 2 % 2], leader] if number % 2 else [leader]
            with load.step(f"deleting {', then '.join(pods)} (leader of term {term})"):
                for pod in pods:
                    dkv.delete_pods(pod)
            leader, term = dkv.leader()
    _assert_no_disruption(load)


def test_rolling_restarts_do_not_disrupt_writes(dkv: Namespace) -> None:
    dkv.install()
    with checked_load(dkv) as load:
        for number in range(1, 5):
            uids = {pod: dkv.uid(pod) for pod in reversed(INITIAL_MEMBERS)}
            dkv.kubectl("rollout", "restart", "statefulset/dkv")
            for pod, uid in uids.items():
                with load.step(f"rolling restart {number} replaces {pod}"):
                    dkv.wait_replaced(pod, uid)
            dkv.wait_rollout()
    _assert_no_disruption(load)


def test_cluster_recovers_after_all_pods_are_deleted(dkv: Namespace) -> None:
    dkv.install()
    with checked_load(dkv) as load, load.step("all pods are deleted"):
        dkv.delete_pods(*INITIAL_MEMBERS)


def test_probes_do_not_kill_node_that_loads_a_million_keys(dkv: Namespace) -> None:
    dkv.install()
    with checked_load(dkv) as load:
        with load.step("a million keys are written"):
            dkv.kubectl("exec", "client", "--", "python3", "-c", WRITE_MILLION_KEYS)
            dkv.wait_healthy()
        with load.step("dkv-0 starts with them"):
            dkv.delete_pods("dkv-0")
        # With --pin, dkvctl uses only this endpoint, instead of discovering the other nodes.
        pin_options = ("--endpoint", "dkv-0.dkv-peers:3000", "--pin", "--timeout", "60")
        count = ("list", "many/", "--count-only")
        assert dkv.kubectl("exec", "client", "--", "dkvctl", *pin_options, *count) == "1000000"
    assert [dkv.restarts(pod) for pod in INITIAL_MEMBERS] == [0, 0, 0]

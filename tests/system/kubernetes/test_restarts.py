"""Pods are deleted, and come back on their volumes with new addresses."""

from tests.system.kubernetes.load import Load, checked_load
from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace

PUT_S_MAX = 0.5  # the shortest election timeout: a longer wait means that a handover has failed
MILLION_KEYS = """
from dkv.client import Client, Do
files = {"cert": "/certs/admin.cert", "key": "/certs/admin.key", "cacert": "/certs/trust"}
with Client("dkv:3000", timeout=120, **files) as kv:
    for first in range(0, 4_000, 125):
        kv.txn(then=[Do.put(f"many/0/{n}", "x" * 32) for n in range(first, first + 125)])
    for part in range(1, 250):
        kv.copy("many/0/", f"many/{part}/")
"""


def _assert_hardly_noticed(load: Load) -> None:
    """No put has failed, and puts waited long in one step at most. That needs an idle machine."""
    assert load.failed_puts() == []
    slow = [step.longest_put_s for step in load.steps if step.longest_put_s >= PUT_S_MAX]
    assert len(slow) <= 1, f"puts waited {PUT_S_MAX} s or more in {len(slow)} of {len(load.steps)}"


def test_the_leaders_pod_is_deleted_ten_times(dkv: Namespace) -> None:
    """Every second time, a follower has just got a new address."""
    dkv.install()
    with checked_load(dkv) as load:
        leader, term = dkv.leader()
        for number in range(10):
            followers = [pod for pod in INITIAL_MEMBERS if pod != leader]
            pods = [followers[number // 2 % 2], leader] if number % 2 else [leader]
            with load.step(f"{', then '.join(pods)}, which leads term {term}, is deleted"):
                for pod in pods:
                    dkv.delete_pods(pod)
            leader, term = dkv.leader()
    _assert_hardly_noticed(load)


def test_rolling_restarts_replace_twelve_pods(dkv: Namespace) -> None:
    dkv.install()
    with checked_load(dkv) as load:
        for number in range(1, 5):
            uids = {pod: dkv.uid(pod) for pod in reversed(INITIAL_MEMBERS)}
            dkv.kubectl("rollout", "restart", "statefulset/dkv")
            for pod, uid in uids.items():
                with load.step(f"rolling restart {number} replaces {pod}"):
                    dkv.wait_replaced(pod, uid)
            dkv.wait_rollout()
    _assert_hardly_noticed(load)


def test_all_pods_are_deleted_at_once(dkv: Namespace) -> None:
    dkv.install()
    with checked_load(dkv) as load, load.step("all pods are deleted"):
        dkv.delete_pods(*INITIAL_MEMBERS)


def test_a_node_with_a_million_keys_is_not_killed_while_it_starts(dkv: Namespace) -> None:
    dkv.install()
    with checked_load(dkv) as load:
        with load.step("a million keys are written"):
            dkv.kubectl("exec", "client", "--", "python3", "-c", MILLION_KEYS)
            dkv.wait_healthy()
        with load.step("dkv-0 starts with them"):
            dkv.delete_pods("dkv-0")
        at_that_node = ("--endpoint", "dkv-0.dkv-peers:3000", "--pin", "--timeout", "60")
        count = ("list", "many/", "--count-only")
        assert dkv.kubectl("exec", "client", "--", "dkvctl", *at_that_node, *count) == "1000000"
    assert [dkv.restarts(pod) for pod in INITIAL_MEMBERS] == [0, 0, 0]

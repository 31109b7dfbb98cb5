"""Linearizability, watches and locks stay correct while nodes and their etcd ports are killed.

`--etcd-open` allows etcd clients without credentials.
"""

import os
import signal
import time
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.workload import etcd, native
from tests.support.workload.runner import Workload

# Pairs of (kill the whole node rather than its etcd port, choose the leader).
_VICTIMS = [(is_node, is_leader) for is_leader in (True, False) for is_node in (False, True)]


@pytest.mark.parametrize(
    "rounds", [1, pytest.param(15, marks=[pytest.mark.nightly, pytest.mark.timeout(900)])]
)
def test_guarantees_hold_while_nodes_and_ports_are_killed(tmp_path: Path, rounds: int) -> None:
    client_ids = count()
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(tmp_path, etcd="http", options=["--etcd-open"]))
        cluster.serve()
        grpc_clients = [stack.enter_context(cluster.etcd.grpc(name)) for name in cluster.names]
        kv = stack.enter_context(cluster.client())

        def connect() -> etcd.FailoverClient:
            return etcd.FailoverClient(grpc_clients, next(client_ids))

        # One lock is taken in three ways: through etcd's Lock service, with the KV and Watch calls
        # of `concurrency.Mutex` (the recipe), and through dkv's native client.
        lock_methods = 2 * [etcd.acquire_with_service, etcd.acquire_with_recipe]
        contenders = [partial(etcd.hold_lock, connect(), acquire) for acquire in lock_methods]
        with Workload(
            [etcd.EtcdRecorder(connect()) for _ in range(4)],
            watchers=[partial(etcd.watch, connect()) for _ in range(3)],
            contenders=[*contenders, partial(native.hold_lock, kv)],
            max_pause_s=0.1,
        ) as workload:
            _kill_in_turn(cluster, rounds)
        for name in cluster.names:
            assert "internal error in" not in cluster.read_log(name)
    assert {op.op for op in workload.history if op.is_known} == {"get", "put", "cap", "delete"}


def _kill_in_turn(cluster: Cluster, rounds: int) -> None:
    """Kill each kind of victim once per round, recovering in between."""
    rng = Random(1)
    for is_node, is_leader in rounds * _VICTIMS:
        leader = cluster.leader()
        for name in sorted(set(cluster.names) - {leader}):
            cluster.pause(name)  # The follower falls behind while reads queue up for it.
            time.sleep(rng.uniform(0.1, 0.3))
            cluster.resume(name)
            time.sleep(rng.uniform(0.1, 0.3))
        name = rng.choice([name for name in cluster.names if (name == leader) == is_leader])
        if is_node:
            cluster.kill(name)
            cluster.serve(name)
        else:
            os.kill(cluster.etcd.pid(name), signal.SIGKILL)
            cluster.etcd.wait_healthy(name)

"""The checks at the end of a chaos run, after all faults have been repaired.

The replicas are compared with each other, with their Raft logs and with the clients' history.

Reconciliation compares the clients' history with the Raft log, and resolves unknown outcomes.
"""

from functools import partial
from pathlib import Path
from typing import NamedTuple

from dkv._errors import DkvError
from dkv_services.check.linearizability import RecordedOp
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.support.workload.checks import check_linearizable
from tests.system.chaos.cluster import ChaosHosts
from tests.system.chaos.reconciliation import Reconciliation, read_log, reconcile, replay

_REQUEST_TIMEOUT_S = 5.0


class KeyState(NamedTuple):
    """The fields of a key on which all replicas must agree."""

    key: bytes
    value: bytes
    mod_revision: int
    create_revision: int
    version: int


def read_local_state(cluster: Cluster, name: str) -> list[KeyState]:
    """Return a node's own copy of the keys, after a linearizable read has brought it up to date."""
    with cluster.client(name, timeout=_REQUEST_TIMEOUT_S) as kv:
        kv.count(b"")
        return [
            KeyState(
                item.key, item.value or b"", item.mod_revision, item.create_revision, item.version
            )
            for item in kv.list("", consistency="serializable")
        ]


def read_replicas(hosts: ChaosHosts) -> dict[str, list[KeyState]]:
    """Return the state of every node, except for nodes that exit because of injected corruption."""
    states = {}

    def try_read(name: str) -> bool:
        for exited_node in hosts.check_exits():
            hosts.cluster.start(exited_node)
        if name in hosts.failed_nodes:
            return True
        try:
            states[name] = read_local_state(hosts.cluster, name)
        except DkvError:
            return False
        return True

    for name in hosts.surviving_nodes:
        wait_until(
            partial(try_read, name), f"{name} recovers", timeout_s=hosts.cluster.wait_timeout_s
        )
    return states


def verify_run(hosts: ChaosHosts, history: list[RecordedOp]) -> Reconciliation:
    """Run all checks, and return the reconciled history with all problems. This stops the nodes."""
    states = read_replicas(hosts)
    reference = next(iter(states.values()), None)
    problems = [f"{name} has diverged" for name, state in states.items() if state != reference]
    majority = len(hosts.cluster.names) // 2 + 1
    if len(states) < majority:
        problems.append(f"no majority has recovered, only {list(states)}")
    exit_codes = hosts.cluster.stop(*hosts.cluster.processes)
    for name, code in exit_codes.items():
        if code and name not in hosts.corrupted_files:
            problems.append(f"{name} exited with {code}: {hosts.last_log_line(name)}")
    intact_nodes = [name for name in states if name not in hosts.corrupted_files]
    logs = {name: read_log(Path(hosts.cluster.data_dir(name))) for name in intact_nodes}
    longest_log_node = max(logs, key=lambda name: len(logs[name]))
    for name, entries in logs.items():
        if entries != logs[longest_log_node][: len(entries)]:
            problems.append(f"the logs of {name} and {longest_log_node} differ")
    replay_result = replay(logs[longest_log_node])
    actual = {item.key: (item.mod_revision, item.value) for item in states[intact_nodes[0]]}
    expected = {
        key: (version.revision, version.value)
        for key, version in replay_result.live_versions.items()
    }
    if actual != expected:
        problems.append(f"the state of {intact_nodes[0]} does not match the log")
    reconciliation = reconcile(history, replay_result.versions)
    problems += reconciliation.problems
    try:
        check_linearizable(reconciliation.history)
    except AssertionError as error:
        problems.append(str(error))
    return reconciliation._replace(problems=problems)

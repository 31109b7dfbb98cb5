"""Real nodes: members are added, removed, moved and replaced, and no acknowledged write is lost."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from dkv._errors import Code, ExitCode
from dkv._protocol import ops
from dkv._release import CURRENT_RELEASE
from dkv.client import RequestError
from dkv_services.admin.monitoring.member_list import fetch_member_list
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.waiting import wait_until
from tests.support.workload.runner import TIMEOUT_S, Workload


def run_under_load(cluster: Cluster, action: Callable[[], None]) -> None:
    """Run `action` under the checked workload, none of whose calls may fail."""
    with (
        cluster.client(timeout=TIMEOUT_S) as first,
        cluster.client(timeout=TIMEOUT_S) as second,
        Workload([Recorder(first, 1), Recorder(second, 2)], max_pause_s=0) as workload,
    ):
        action()
    assert workload.errors == []


def test_cluster_grows_and_shrinks_under_load(
    cluster: Cluster,
) -> None:
    operator = Operator(cluster)

    def action() -> None:
        operator.add_next()
        operator.add_next()
        operator.remove(operator.leader())
        operator.remove("n1" if "n1" in operator.members() else "n2")

    run_under_load(cluster, action)
    members = operator.members()
    assert len(members) == 3
    assert {m.alive for m in members.values()} == {True}


@pytest.mark.nightly
def test_learner_removed_while_offline_exits_after_restart(cluster: Cluster) -> None:
    operator = Operator(cluster)
    operator.add("n4", learner=True)
    cluster.wait_serving("n4")
    cluster.stop("n4")
    operator.remove("n4")
    # Without --initial-cluster, the node cannot wait to be added again.
    cluster.start("n4", initial_cluster=None)
    assert cluster.wait("n4") == ExitCode.REMOVED
    assert "n4" in cluster.read_log("n4").partition("\ndkv: ")[2]


@pytest.mark.nightly
def test_member_with_lost_disk_is_replaced_under_same_name(cluster: Cluster) -> None:
    operator = Operator(cluster)
    with cluster.client() as kv:
        kv.put(b"before", b"1")
    victim = next(n for n in cluster.names if n != operator.leader())
    run_under_load(cluster, lambda: operator.replace(victim))
    with cluster.client(victim, consistency="serializable") as kv:
        item = kv.get(b"before")
    assert item is not None
    cluster.kill(victim)
    # A member restarts without --initial-cluster, using the peer addresses that it has saved.
    cluster.start(victim, initial_cluster=None)
    cluster.wait_serving(victim)


@pytest.mark.nightly
def test_node_started_before_member_add_logs_command_and_joins_later(cluster: Cluster) -> None:
    cluster.prepare_join("n4")
    cluster.start("n4")
    cluster.wait_for_log("n4", "dkvctl member add n4")
    with cluster.client() as kv:
        # A valid node certificate alone does not make the node a member.
        assert len(fetch_member_list(kv).members) == 3
        kv.execute(ops.MemberAdd(name="n4"))
    cluster.wait_serving("n4")


def test_all_nodes_can_move_to_new_ports_at_once(cluster: Cluster) -> None:
    with cluster.client() as kv:
        kv.put(b"before", b"1")
    assert set(cluster.stop().values()) == {0}
    cluster.reassign_ports()
    cluster.serve()
    with cluster.client() as kv:
        item = kv.get(b"before")
        assert item is not None
        assert kv.put(b"after", b"2").mod_revision > item.mod_revision

    def list_peer_addresses() -> set[str]:
        return {str(m.peer_address) for m in Operator(cluster).members().values()}

    expected = {f"127.0.0.1:{node.peer_port}" for node in cluster.nodes.values()}
    wait_until(lambda: list_peer_addresses() == expected, "the log has the new addresses")


def test_leadership_is_transferred_on_request_and_when_the_leader_stops(cluster: Cluster) -> None:
    operator = Operator(cluster)
    transferee = next(n for n in cluster.names if n != operator.leader())
    operator.transfer(transferee)
    wait_until(lambda: operator.leader() == transferee, f"{transferee} leads")
    cluster.stop(transferee)
    others = [n for n in cluster.names if n != transferee]
    with cluster.client(*others) as kv:
        kv.put(b"k", b"v")
        status = [kv.status(index) for index in range(len(others))]
    counters = [s.consensus.counters for s in status]
    assert sum(c.get("transfer_elections", 0) for c in counters) >= 1


def error_code(request: Callable[[], object]) -> Code:
    with pytest.raises(RequestError) as exc_info:
        request()
    return exc_info.value.code


def test_invalid_membership_requests_return_specific_codes(shared_node: Cluster) -> None:
    with shared_node.client() as kv:
        assert error_code(lambda: kv.execute(ops.MemberRemove(name="n9"))) is Code.MEMBER_NOT_FOUND
        assert error_code(lambda: kv.execute(ops.MemberAdd(name="n1"))) is Code.MEMBER_EXISTS
        assert error_code(lambda: kv.execute(ops.MemberAdd(name="../x"))) is Code.BAD_REQUEST
        assert (
            error_code(lambda: kv.execute(ops.MemberPromote(name="n1"))) is Code.MEMBER_NOT_LEARNER
        )
        assert (
            error_code(lambda: kv.execute(ops.LeaderTransfer(name="n9"))) is Code.MEMBER_NOT_FOUND
        )
        garbage = b"no certificate"
        fields = {"name": "n1", "certificate": garbage}
        assert (
            error_code(lambda: kv.execute(ops.MemberUpdate(**fields))) is Code.CERTIFICATE_REFUSED
        )
        join_fields = {"name": "n4", "disk_id": 5, "feature_level": CURRENT_RELEASE.level}
        assert error_code(lambda: kv.execute(ops.Join(**join_fields))) is Code.SINGLE_NODE_MODE


@pytest.mark.nightly
def test_member_killed_right_after_joining_finds_its_peers(
    cluster: Cluster,
) -> None:
    """The new member restarts without any peer address in its options.

    Peer messages name the process that they are meant for, and a restarted node ignores those for
    its previous process. The node must therefore contact its peers first, to announce the restart.
    """
    with cluster.client() as kv:
        kv.execute(ops.MemberAdd(name="n4", learner=False, peer_address="", client_address=""))
    cluster.prepare_join("n4")
    cluster.start("n4")
    wait_until(lambda: cluster.log_messages("n4", "joining", "info"), "n4 joins", interval_s=0)
    cluster.kill("n4")
    cluster.start("n4", initial_cluster=None)
    cluster.wait_serving("n4")


def test_member_killed_right_after_joining_remembers_peer_keys(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The new member must persist the public keys from the join response.

    It has neither its peers' certificate files nor any log entries yet. Without the keys, it could
    not connect to any peer or accept any peer's connection.
    """
    with cluster.client() as kv:
        kv.execute(ops.MemberAdd(name="n4", learner=False, peer_address="", client_address=""))
    cluster.prepare_join("n4")
    for file in ("n4.cert", "n4.key", "server.cert", "server.key", "trust"):
        shutil.copy(cluster.certs / file, tmp_path)
    members = list(cluster.processes)
    cluster.start("n4", certs=str(tmp_path))
    wait_until(lambda: cluster.log_messages("n4", "joining", "info"), "n4 joins", interval_s=0)
    # Pause the peers before n4 opens its port, so that it receives no entries.
    for name in members:
        cluster.pause(name)
    cluster.wait_for_log("n4", "listening")
    cluster.kill("n4")
    for name in members:
        cluster.resume(name)
    cluster.start("n4", certs=str(tmp_path))
    cluster.wait_serving("n4")

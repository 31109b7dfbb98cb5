"""An attacker with the key of a removed or stopped member sends forged peer messages.

The attacker also has that member's data directory, and so knows the ids that peers check.
"""

import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import msgpack
import pytest

from dkv._errors import Code
from dkv._protocol import ops
from dkv._protocol.status import ConsensusStatus, NodeStatus
from dkv.client import RequestError
from dkv.client._sync_client import NodeClient
from dkv_actors.core.cluster import admin_requests
from dkv_actors.core.cluster.admin_requests import AdminRequest
from dkv_actors.core.messages.entries import CONFIGURATION_KINDS, read_genesis
from dkv_actors.core.messages.messages import (
    AdminCall,
    DiskReplaced,
    Envelope,
    Heartbeat,
    Hello,
    IntroducedMember,
    MemberAddress,
    Propose,
    Removed,
    RequestVote,
)
from dkv_actors.core.raft.configuration import apply_entry
from dkv_actors.runtime.storage.local_settings import LocalSettings
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from tests.support.processes.attackers import PeerImpersonator
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.waiting import wait_until

# Larger than any index or timestamp that the cluster has reached.
FAR_FUTURE = 2**40
DROP_COUNTERS = ("peer_removed", "peer_disk_unknown", "peer_name_conflict")


def forge_envelope_from_disk(data_dir: Path) -> Envelope:
    """Return the frame header that the owner of this data directory would send after a restart."""
    with closing(SqliteLogStore(data_dir / "log.db")) as log_store:
        hard_state = log_store.hard_state()
        assert hard_state is not None
        entries = list(log_store.entries(1, FAR_FUTURE))
        config = hard_state.configuration()
        for entry in entries:
            config = apply_entry(entry, config) if entry.kind in CONFIGURATION_KINDS else config
        bootstrap = read_genesis(entries[0])
    cluster_id = bootstrap.cluster_id()
    return Envelope(
        cluster_id=cluster_id,
        genesis_checksum=hard_state.genesis_checksum,
        name=hard_state.name,
        disk_id=hard_state.disk_id,
        boot_id=777,
        to_disk_id=0,  # 0 matches any receiver.
        to_boot_id=0,
        bootstrap_checksum=config.initial_config_checksum,
    )


def forge_messages(term: int) -> Iterator[Any]:
    """Yield messages that would write data, change the leader or stop a node if accepted."""
    # `Propose` and `AdminCall` forward client requests to the leader. `round` numbers the leader's
    # heartbeats.
    put = msgpack.packb({"op": "put", "key": b"k", "value": b"forged"})
    yield Propose(
        batch=1,
        ttl_ms=5_000,
        round=FAR_FUTURE,
        needs_space=True,
        requests=(msgpack.packb(("admin", 0, 0, 0, b"", put)),),
    )
    remove = AdminRequest("member_remove", {"name": "n1", "force": True}, "admin")
    yield AdminCall(
        batch=1, ttl_ms=5_000, round=FAR_FUTURE, request=admin_requests.pack_request(remove)
    )
    yield RequestVote(term=term + 1, last_index=FAR_FUTURE, last_term=term + 1, transfer=True)
    yield Heartbeat(
        term=term + 1, round=1, commit_index=0, match_index=FAR_FUTURE, min_match_index=0
    )
    # `Hello` advertises member addresses. The last two messages make their receiver exit.
    yield Hello(
        FAR_FUTURE, (IntroducedMember(7, MemberAddress("n9", "127.0.0.1:1", ""), b"k" * 32),)
    )
    yield DiskReplaced(is_bootstrapped=True)
    yield Removed(index=FAR_FUTURE)


def assert_forgeries_are_dropped(
    cluster: Cluster, name: str, envelope: Envelope, *disk_ids: int
) -> None:
    """Send the forged messages to every node, and check that they are dropped without effect."""
    nodes = ("n1", "n2", "n3")

    def read_status(node: str) -> ConsensusStatus:
        with cluster.client(node) as kv:
            return kv.status().consensus

    def count_dropped(node: str) -> int:
        counters = read_status(node).counters
        return sum(counters.get(reason, 0) for reason in DROP_COUNTERS)

    before = {node: read_status(node) for node in nodes}
    for node in nodes:
        expected_drops = count_dropped(node)
        with PeerImpersonator(cluster, name, node, envelope) as attacker:
            for msg in forge_messages(before[node].term):
                for disk_id in disk_ids:
                    attacker.send(msg, disk_id=disk_id)
                    expected_drops += 1
            all_are_dropped = partial(
                lambda node, count: count_dropped(node) >= count, node, expected_drops
            )
            wait_until(all_are_dropped, f"{node} has dropped every forged message")
    after = {node: read_status(node) for node in nodes}
    for field in ("term", "leader", "members"):
        assert [getattr(status, field) for status in after.values()] == [
            getattr(status, field) for status in before.values()
        ]
    with cluster.client(*nodes) as kv:
        item = kv.get(b"k")
        assert item is not None
        assert item.value == b"original"
    assert all(cluster.processes[node].poll() is None for node in nodes)


def test_key_of_removed_member_is_rejected(cluster: Cluster) -> None:
    """The operator has removed the member, deleted its certificate, and sent SIGHUP."""
    operator = Operator(cluster)
    with cluster.client() as kv:
        kv.put(b"k", b"original")
    removed_node = operator.add_next()
    # A node that has served exits when it is removed, and leaves its data directory intact.
    cluster.wait_serving(removed_node)
    operator.remove(removed_node)
    shutil.copy(cluster.directory / "certs" / f"{removed_node}.cert", cluster.directory)
    (cluster.directory / "certs" / f"{removed_node}.cert").unlink()
    for process in cluster.processes.values():
        process.send_signal(signal.SIGHUP)
    envelope = forge_envelope_from_disk(cluster.data_dir(removed_node))
    assert_forgeries_are_dropped(cluster, removed_node, envelope, envelope.disk_id, 424_242)
    certs = cluster.directory / "certs"
    files = {
        "cert": cluster.directory / f"{removed_node}.cert",
        "key": certs / f"{removed_node}.key",
    }
    with (
        NodeClient(cluster.endpoints("n1"), cacert=certs / "trust", **files) as kv,
        pytest.raises(RequestError) as exc_info,
    ):
        # A joining node requests the cluster's settings with this operation.
        kv.execute(ops.JoinInfo())
    assert exc_info.value.code is Code.MEMBER_NOT_ADDED


def test_address_reported_by_one_peer_is_not_persisted(cluster: Cluster) -> None:
    """A node without a leader uses the addresses that any peer reports, but only in memory.

    A persisted forged address would survive restarts, even long after the compromised member was
    removed.
    """
    cluster.stop("n2")
    cluster.stop("n3")
    envelope = forge_envelope_from_disk(cluster.data_dir("n2"))
    disk_id = forge_envelope_from_disk(cluster.data_dir("n3")).disk_id
    forged_address = "127.0.0.1:1"

    def read_status() -> NodeStatus:
        with cluster.client("n1") as kv:
            return kv.status()

    wait_until(lambda: not read_status().consensus.leader, "n1 has no leader")
    with PeerImpersonator(cluster, "n2", "n1", envelope) as attacker:
        attacker.send(
            Hello(
                FAR_FUTURE,
                (IntroducedMember(disk_id, MemberAddress("n3", forged_address, ""), b"k" * 32),),
            )
        )
        wait_until(
            lambda: forged_address in str(read_status().node.unreachable_peers),
            "n1 tries the forged address",
        )
    cluster.stop("n1")
    local_settings = LocalSettings(cluster.data_dir("n1") / "local_settings.db", warn=pytest.fail)
    saved_ports = {name: port for name, (_host, port) in local_settings.get("members").items()}
    local_settings.close()
    assert saved_ports == {name: node.peer_port for name, node in cluster.nodes.items()}

"""The stolen key of a removed node is worthless.

The thief also has the old data directory, and so knows everything that a member knows of the
cluster.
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

from dkv.client import Client, RequestError
from dkv.cluster import admin_requests
from dkv.cluster.admin_requests import AdminRequest
from dkv.errors import Code
from dkv.messages.entries import CONFIGURATION_KINDS, read_genesis
from dkv.messages.messages import (
    AdminCall,
    DiskMember,
    DiskReplaced,
    Envelope,
    Heartbeat,
    Hello,
    MemberAddress,
    Propose,
    Removed,
    RequestVote,
)
from dkv.raft.configuration import apply_entry
from dkv_actors.storage.local_settings import LocalSettings
from dkv_actors.storage.log_db import SqliteLogStore
from tests.support.processes.attackers import PeerImpersonator
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.waiting import wait_until

FAR = 2**40
REASONS = ("peer_was_removed", "peer_disk_unknown", "peer_has_our_name")


def envelope_of(data: Path) -> Envelope:
    """The envelope that the node of this directory would write, with the boot id of another run."""
    with closing(SqliteLogStore(data / "log.db")) as log_store:
        hard = log_store.hard_state()
        assert hard is not None
        rows = list(log_store.entries(1, FAR))
        config = hard.configuration()
        for entry in rows:
            config = apply_entry(entry, config) if entry.kind in CONFIGURATION_KINDS else config
        founding, _limits = read_genesis(rows[0])
    cluster = founding.cluster_id()
    return Envelope(
        cluster,
        hard.genesis_checksum,
        hard.name,
        hard.disk_id,
        777,
        0,
        0,
        config.initial_config_checksum,
    )


def lies(term: int) -> Iterator[Any]:
    """Letters that would end nodes, move the leadership or write, if a node believed them."""
    put = msgpack.packb({"op": "put", "key": b"k", "value": b"forged"})
    yield Propose(1, 5_000, FAR, True, (msgpack.packb(("admin", 0, 0, 0, b"", put)),))
    remove = AdminRequest("member_remove", {"name": "n1", "force": True}, "admin")
    yield AdminCall(1, 5_000, FAR, admin_requests.pack_request(remove))
    yield RequestVote(term + 1, FAR, term + 1, True)
    yield Heartbeat(term + 1, 1, 0, FAR, 0)
    yield Hello(FAR, (DiskMember(7, MemberAddress("n9", "127.0.0.1:1", b"k" * 32, "")),))
    yield DiskReplaced(True)
    yield Removed(FAR)


def lie(cluster: Cluster, name: str, envelope: Envelope, *disks: int) -> None:
    """Send all lies to all three nodes, and check that they go on as before."""
    nodes = ("n1", "n2", "n3")

    def facts(node: str) -> dict[str, Any]:
        with cluster.client(node) as kv:
            return dict(kv.status()["consensus"])

    def dropped(node: str) -> int:
        counters = facts(node)["counters"]
        return sum(counters.get(reason, 0) for reason in REASONS)

    before = {node: facts(node) for node in nodes}
    for node in nodes:
        expected = dropped(node)
        with PeerImpersonator(cluster, name, node, envelope) as thief:
            for msg in lies(before[node]["term"]):
                for disk in disks:
                    thief.send(msg, disk_id=disk)
                    expected += 1
            all_are_dropped = partial(lambda node, count: dropped(node) >= count, node, expected)
            wait_until(all_are_dropped, f"{node} has dropped every lie")
    now = {node: facts(node) for node in nodes}
    for what in ("term", "leader", "members"):
        assert [f[what] for f in now.values()] == [f[what] for f in before.values()]
    with cluster.client(*nodes) as kv:
        item = kv.get(b"k")
        assert item is not None
        assert item.value == b"true"
    assert all(cluster.processes[node].poll() is None for node in nodes)


def test_the_key_of_a_removed_member_is_worthless(cluster: Cluster) -> None:
    """The operator has removed the member, deleted its certificate, and sent SIGHUP."""
    operator = Operator(cluster)
    with cluster.client() as kv:
        kv.put(b"k", b"true")
    gone = operator.add_next()
    cluster.wait_serving(gone)  # so it will end, and leave its files where they are
    operator.remove(gone)
    shutil.copy(cluster.directory / "certs" / f"{gone}.cert", cluster.directory)
    (cluster.directory / "certs" / f"{gone}.cert").unlink()
    for process in cluster.processes.values():
        process.send_signal(signal.SIGHUP)
    envelope = envelope_of(cluster.data_dir(gone))
    lie(cluster, gone, envelope, envelope.disk_id, 424_242)
    certs = cluster.directory / "certs"
    files = {"cert": cluster.directory / f"{gone}.cert", "key": certs / f"{gone}.key"}
    with (
        Client(cluster.endpoints("n1"), role="node", cacert=certs / "trust", **files) as kv,  # type: ignore[arg-type]
        pytest.raises(RequestError) as refused,
    ):
        kv.execute("introduce")
    assert refused.value.code is Code.NOT_INVITED


def test_an_address_that_only_one_member_claims_is_not_saved(cluster: Cluster) -> None:
    """A member's key was stolen, and a node that hears no leader believes the thief.

    If it saved the address, it would believe it after a restart too, even if that member was
    removed long ago.
    """
    cluster.stop("n2")
    cluster.stop("n3")
    envelope = envelope_of(cluster.data_dir("n2"))
    disk = envelope_of(cluster.data_dir("n3")).disk_id
    elsewhere = "127.0.0.1:1"

    def facts(part: str) -> dict[str, Any]:
        with cluster.client("n1") as kv:
            return dict(kv.status()[part])

    wait_until(lambda: not facts("consensus")["leader"], "n1 leads no more")
    with PeerImpersonator(cluster, "n2", "n1", envelope) as thief:
        thief.send(Hello(FAR, (DiskMember(disk, MemberAddress("n3", elsewhere, b"k" * 32, "")),)))
        wait_until(lambda: elsewhere in str(facts("node")["unreachable"]), "n1 believes it")
    cluster.stop("n1")
    local_settings = LocalSettings(cluster.data_dir("n1") / "local_settings.db", warn=pytest.fail)
    noted = {name: port for name, (_host, port) in local_settings.get("members").items()}
    local_settings.close()
    assert noted == cluster.peer_ports

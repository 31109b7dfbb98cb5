"""A member's key was replaced because somebody had seen it. The old one opens nothing any more."""

import signal
from typing import Any

from zmq.utils import z85

from dkv.release import CURRENT_RELEASE
from tests.support.processes.attackers import (
    ProtocolClient,
    read_certificate_file,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import wait_until


def members(cluster: Cluster) -> dict[str, Any]:
    with cluster.client() as kv:
        return {m["name"]: m for m in kv.execute("member_list")["members"]}


def test_a_replaced_key_does_not_take_the_members_place_back(cluster: Cluster) -> None:
    """As security.md says: new pair, SIGHUP to its node, then to the others. The thief has the old
    pair, and reads the id of the disk as any client may."""
    name = next(n for n in cluster.names if n != cluster.leader())
    stolen = read_key_pair(cluster, name)
    text = read_certificate_file(cluster, name)
    certs = cluster.directory / "certs"
    for old in (certs / f"{name}.cert", certs / f"{name}.key"):
        old.rename(cluster.directory / old.name)
    issue(cluster.authority, certs, name, "node")
    before = members(cluster)[name]
    for node in (name, *(n for n in cluster.names if n != name)):
        cluster.signal(node, signal.SIGHUP)

    place = {"peer_address": "127.0.0.1:1", "client_address": "127.0.0.1:2"}
    with ProtocolClient(cluster, cluster.leader(), pair=stolen) as thief:
        assert reply_code(thief.present(text)) == "ok"

        def is_refused() -> bool:  # once the node has stated its new key to the leader
            own = {what: before[what] for what in place}
            answer = thief.request(
                "join", name=name, disk=before["disk"], level=CURRENT_RELEASE.level, **own
            )
            return reply_code(answer) == "certificate_refused"

        wait_until(is_refused, "the old key is refused")
        answer = thief.request(
            "join", name=name, disk=before["disk"], level=CURRENT_RELEASE.level, **place
        )
        assert reply_code(answer) == "certificate_refused", z85.encode(stolen.public)
    cluster.wait_serving()
    assert members(cluster)[name]["peer_address"] == before["peer_address"]

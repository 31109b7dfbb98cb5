"""After a member's key has been rotated, the old key can no longer act for that member."""

from typing import Any

from zmq.utils import z85

from dkv._release import CURRENT_RELEASE
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.attackers import (
    ProtocolClient,
    read_certificate_file,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import wait_until


def list_members(cluster: Cluster) -> dict[str, Any]:
    with cluster.client() as kv:
        return {m.name: m for m in fetch_member_list(kv).members}


def test_old_key_cannot_change_member_address(cluster: Cluster) -> None:
    """The key is rotated as docs/certificates.md describes.

    The attacker has the old key and certificate, and the member's disk id, which any client can
    read from the member list.
    """
    name = cluster.follower()
    stolen_pair = read_key_pair(cluster, name)
    stolen_certificate = read_certificate_file(cluster, name)
    certs = cluster.directory / "certs"
    for path in (certs / f"{name}.cert", certs / f"{name}.key"):
        path.rename(cluster.directory / path.name)
    issue(cluster.authority, certs, name, "node")
    member = list_members(cluster)[name]

    forged_addresses = {"peer_address": "127.0.0.1:1", "client_address": "127.0.0.1:2"}
    with ProtocolClient(cluster, cluster.leader(), pair=stolen_pair) as attacker:
        # A client authenticates by presenting its certificate.
        assert reply_code(attacker.authenticate(stolen_certificate)) == "ok"

        # The old key works until the member has reported its new key to the leader. Polling with
        # the real addresses keeps those early requests harmless.
        def is_refused() -> bool:
            real_addresses = {field: getattr(member, field) for field in forged_addresses}
            reply = attacker.request(
                "join",
                name=name,
                disk_id=member.disk_id,
                feature_level=CURRENT_RELEASE.level,
                **real_addresses,
            )
            return reply_code(reply) == "certificate_refused"

        wait_until(is_refused, "the old key is refused")
        reply = attacker.request(
            "join",
            name=name,
            disk_id=member.disk_id,
            feature_level=CURRENT_RELEASE.level,
            **forged_addresses,
        )
        assert reply_code(reply) == "certificate_refused", z85.encode(stolen_pair.public)
    cluster.wait_serving()
    assert list_members(cluster)[name].peer_address == member.peer_address

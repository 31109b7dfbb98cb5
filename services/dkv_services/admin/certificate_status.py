"""Collect the certificates that a cluster's members and recent clients use."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from msgspec import Struct, field

from dkv._errors import Misconfigured
from dkv._host.clock import now_ms
from dkv._protocol.status import CertificateInfo, MemberReport
from dkv._security.expiry import describe_expiry
from dkv.client import Client
from dkv_actors.runtime.net.certificate_usage import find_replaced
from dkv_services.admin.monitoring.cluster_status import NodeReport, collect_cluster_status
from dkv_services.admin.monitoring.member_list import fetch_member_list


class MemberCertificates(Struct):
    """The certificates that one member reports.

    Attributes:
        name: The member's name.
        is_voter: Whether it counts towards a majority.
        error: Why its certificates are unknown or incomplete, or "".
        certificates: Its own certificates, and those of its CAs, members and recent clients.
        clients_omitted: The number of unlisted clients. Those of an old CA are omitted last.
    """

    name: str
    is_voter: bool
    error: str = ""
    certificates: list[CertificateInfo] = field(default_factory=list)
    clients_omitted: int = 0


class CertificateStatus(Struct):
    """The certificates of a whole cluster, as printed by `dkvctl certs status -o json`.

    Attributes:
        trust_domain: The id of the cluster's CA directory, in hexadecimal.
        timestamp_ms: When the status was collected.
        members: All members, including unreachable ones.
        revoked: The highest revoked serial, by name.
        revoked_keys: The public keys that are revoked whatever the serial, in hexadecimal.
    """

    trust_domain: str
    timestamp_ms: int
    members: list[MemberCertificates]
    revoked: dict[str, int]
    revoked_keys: list[str] = field(default_factory=list)


def fetch_certificate_status(client_options: dict[str, Any]) -> CertificateStatus:
    """Query all members, using clients that are created with these keyword arguments.

    Raises:
        RequestError: No leader responded.
        Misconfigured: The cluster is insecure, or the caller is not an admin.
    """
    with Client(**client_options) as client:
        trust_domain = client.status().node.trust_domain
        rules = client.access.rules()
        members = fetch_member_list(client).members
    if not trust_domain:
        raise Misconfigured("the cluster runs with --insecure, so it has no certificates")
    if not rules.is_admin:
        raise Misconfigured("only admins can list the certificates in use; use an admin's bundle")
    revoked: dict[str, int] = {}
    for revocation in rules.revoked:
        revoked[revocation.name] = max(revocation.serial, revoked.get(revocation.name, 0))
    reports = asyncio.run(collect_cluster_status(client_options))
    keys = sorted({row.public_key.hex() for row in rules.revoked if row.public_key})
    return CertificateStatus(
        trust_domain, now_ms(), describe_members(members, reports), revoked, keys
    )


def describe_members(
    members: Sequence[MemberReport], reports: Sequence[NodeReport]
) -> list[MemberCertificates]:
    """Return the certificates of each member in the leader's list, given the nodes' reports."""
    certificates = _certificates_by_node(reports)
    reports_by_name = {report.name: report for report in reports}
    results = []
    for member in members:
        result = MemberCertificates(member.name, is_voter=member.role in ("leader", "voter"))
        report = reports_by_name.get(member.name, NodeReport(member.name, ""))
        if report.status is None:
            result.error = report.error or report.unreachable_reason or "no response"
        else:
            result.certificates = certificates[member.name]
            result.clients_omitted = report.status.node.clients_omitted
            if report.status.node.certificates_partial:
                result.error = "it is catching up, or its etcd port is starting"
        results.append(result)
    return results


def expiry_warnings(reports: Sequence[NodeReport], now_s: int) -> list[str]:
    """Return a warning for each certificate that expires within 30 days of the Unix time."""
    nodes_by_warning: dict[str, set[str]] = defaultdict(set)
    for node, certificates in _certificates_by_node(reports).items():
        for certificate in certificates:
            expiry = describe_expiry(certificate.expires_at_ms // 1_000, now_s)
            # The certificates in the Raft configuration keep working after they expire.
            if expiry and certificate.kind != "member":
                nodes_by_warning[f"{certificate.description} {expiry}"].add(node)
    return [
        f"{warning}; used on {', '.join(sorted(nodes))}"
        for warning, nodes in sorted(nodes_by_warning.items())
    ]


def rotation_warning(reports: Sequence[NodeReport]) -> str:
    """Return a warning if a node trusts two of the cluster's CAs, or ""."""
    nodes = [
        node
        for node, certificates in _certificates_by_node(reports).items()
        if len({cert.issuer for cert in certificates if cert.is_authority} - {""}) > 1
    ]
    if not nodes:
        return ""
    return (
        f"a CA rotation is unfinished: the old CA is still trusted on {', '.join(nodes)}; "
        "see `dkvctl certs status`"
    )


def find_old_authorities(status: CertificateStatus) -> set[str]:
    """Return the fingerprints of the CAs that are being replaced, according to any member."""
    old = set()
    for member in status.members:
        old.update([cert.issuer for cert in member.certificates if cert.kind == "ca"][1:])
    return old


def _certificates_by_node(reports: Sequence[NodeReport]) -> dict[str, list[CertificateInfo]]:
    reported = {report.name: report.status.node.certificates for report in reports if report.status}
    # A client may have presented its new certificate to another node than its old one.
    replaced = find_replaced(cert for certificates in reported.values() for cert in certificates)
    return {
        node: [cert for cert in certificates if cert not in replaced]
        for node, certificates in reported.items()
    }

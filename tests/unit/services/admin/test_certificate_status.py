"""Combining the certificates that the nodes report."""

import pytest

from dkv._protocol.status import (
    CERTIFICATE_KINDS,
    CertificateInfo,
    MemberReport,
    NodeStatus,
    ProcessStatus,
)
from dkv_services.admin.certificate_status import (
    describe_members,
    expiry_warnings,
    rotation_warning,
)
from dkv_services.admin.monitoring.cluster_status import NodeReport

DAY_S = 86_400


def report(name: str, *certificates: CertificateInfo, is_partial: bool = False) -> NodeReport:
    node = ProcessStatus(certificates=list(certificates), certificates_partial=is_partial)
    return NodeReport(name, "", NodeStatus(node=node))


def test_a_new_certificate_replaces_the_old_one_on_other_nodes_but_not_on_other_ports() -> None:
    old = CertificateInfo("client", "web", "old", serial=1)
    old_x509 = CertificateInfo("etcd-client", "web", "old", serial=1)
    new = CertificateInfo("client", "web", "new", serial=2)
    reports = [report("n1", old, old_x509), report("n2", new)]
    members = describe_members([MemberReport("n1"), MemberReport("n2")], reports)
    assert [member.certificates for member in members] == [[old_x509], [new]]


def test_every_member_without_a_complete_report_has_an_error() -> None:
    roles = {"n1": "leader", "n2": "voter", "n3": "learner", "n4": "invited"}
    reports = [report("n1"), report("n2", is_partial=True), NodeReport("n3", "", error="refused")]
    members = describe_members([MemberReport(name, role=roles[name]) for name in roles], reports)
    assert [member.name for member in members if member.error] == ["n2", "n3", "n4"]
    assert [member.name for member in members if member.is_voter] == ["n1", "n2"]


@pytest.mark.parametrize("kind", CERTIFICATE_KINDS)
def test_each_expiring_certificate_gets_one_warning(kind: str) -> None:
    certificate = CertificateInfo(kind, "x", expires_at_ms=31 * DAY_S * 1_000)
    reports = [report("n1", certificate), report("n2", certificate)]
    assert expiry_warnings(reports, 0) == []
    warning = f'{CERTIFICATE_KINDS[kind]} "x" expires on 1970-02-01 (in 30 days); used on n1, n2'
    assert expiry_warnings(reports, DAY_S) == ([] if kind == "member" else [warning])


def test_a_rotation_is_unfinished_while_any_port_trusts_the_old_ca() -> None:
    new = CertificateInfo("ca", issuer="new")
    done = report("n1", new, CertificateInfo("etcd-ca", "external"))
    late = report("n2", new, CertificateInfo("etcd-ca", issuer="old"))
    assert rotation_warning([done]) == ""
    assert "still trusted on n2;" in rotation_warning([done, late])

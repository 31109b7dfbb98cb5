"""How a node learns about its clients' certificates, and warns about them."""

from pathlib import Path

import msgspec
import pytest

from dkv._protocol.status import CertificateInfo
from dkv_actors.core.messages.messages import CertificatePresented, LogLine
from dkv_actors.runtime.etcd_port.supervisor import OutputForwarder
from dkv_actors.runtime.monitoring.certificate_monitor import CertificateMonitor
from dkv_actors.runtime.net.certificate_usage import MAX_REPORTED_CLIENTS, UsageReport
from dkv_actors.runtime.net.client_certificates import ClientCertificates
from dkv_services.certs.authority import create_authority
from dkv_services.etcd.certificates import describe_clients

NOW_S = 1_800_000_000
DAY_MS = 86_400_000
WEB_KEY = b"k" * 32


def test_each_connection_counts_with_its_own_certificate(tmp_path: Path) -> None:
    authority = create_authority(tmp_path / "authority.key", None)
    old = authority.certify("web", WEB_KEY, "writer", NOW_S * 1_000, 2)
    renewed = authority.certify("web", WEB_KEY, "writer", NOW_S * 1_000 + 1, 365)
    foreign = authority.certify("other", b"o" * 32, "writer", NOW_S * 1_000, 1)
    connections = {b"old": old.text, b"new": renewed.text, b"foreign": foreign.text, b"bad": b"x"}
    certificates = ClientCertificates(lambda: authority.create_trust(NOW_S, 999), connections.keys)
    for routing_id, text in connections.items():
        certificates.record(CertificatePresented(routing_id, WEB_KEY, text))
    assert [cert.serial for cert in certificates.report().clients] == [old.serial, renewed.serial]
    del connections[b"old"]
    certificates.refresh()
    assert [cert.serial for cert in certificates.report().clients] == [renewed.serial]


def test_each_expiring_certificate_is_logged_every_six_hours() -> None:
    expiring = [CertificateInfo("client", f"web{number}", "ca", DAY_MS) for number in range(11)]
    renewed = CertificateInfo("client", "web-renewed", "ca", 31 * DAY_MS)
    external = CertificateInfo("etcd-client", "web", "", DAY_MS)
    monitor = CertificateMonitor(
        lambda: UsageReport((renewed, *expiring)), lambda: UsageReport((external,))
    )
    warnings = [monitor.take_warning(now_s) for now_s in (0, 5, 10, 6 * 3_600)]
    assert [warning.count('"web') for warning in warnings] == [10, 2, 0, 10]
    assert "`dkvctl certs renew web0`" in warnings[0]
    assert warnings[1].endswith("your external CA")


@pytest.mark.parametrize("character", ["\\", '"', "\n", "\U0001f600"])
def test_largest_report_of_the_etcd_port_holds_until_it_exits(character: str) -> None:
    certificate = {
        "subject": ((("commonName", character * 500),),),
        "issuer": ((("commonName", "dkv authority 0123456789abcdef"),),),
        "serialNumber": "01",
        "notBefore": "Jan 1 00:00:00 9000 GMT",
        "notAfter": "Jan 1 00:00:00 9999 GMT",
    }
    [client] = describe_clients([certificate])
    report = UsageReport((client,) * MAX_REPORTED_CLIENTS, own=(client,) * 4)
    lines: list[LogLine] = []
    output = OutputForwarder(lines.append)
    output.feed(msgspec.json.encode(report), 0)
    output.feed(b"\n", 0)
    assert (output.certificates, lines) == (report, [])
    output.flush(0)
    assert output.certificates is None

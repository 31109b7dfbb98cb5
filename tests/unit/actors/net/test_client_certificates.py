"""Tracking the expiry of client certificates."""

from pathlib import Path

import msgspec
import pytest

from dkv.etcd.certificate_expiry import first_to_expire
from dkv.messages.messages import LogLine
from dkv.protocol.schema import Role
from dkv.security.expiry_report import REPORT_INTERVAL_S, ClientExpiry, ExpiryReport
from dkv.security.issuing.authority import create_authority
from dkv_actors.gateway.principal import Principal
from dkv_actors.net.client_certificates import ClientCertificates
from dkv_actors.process.child import OutputForwarder

NOW_S = 1_800_000_000
DAY_S = 86_400
WEB = Principal("web", Role.WRITER, NOW_S, key=b"k" * 32)


def test_old_certificate_counts_for_a_minute_after_its_last_connection_closes(
    tmp_path: Path,
) -> None:
    authority = create_authority(tmp_path / "authority.key", None)
    old = authority.certify("web", WEB.key, "writer", NOW_S * 1_000, 2)
    renewed = authority.certify("web", WEB.key, "writer", NOW_S * 1_000, 365)
    foreign = authority.certify("other", b"o" * 32, "writer", NOW_S * 1_000, 1)
    connections = {b"old": old.text, b"new": renewed.text, b"foreign": foreign.text, b"bad": b"x"}
    certificates = ClientCertificates(lambda: authority.create_trust(NOW_S, 999), connections.keys)
    for routing_id, text in connections.items():
        certificates.record(routing_id, WEB, text)
    del connections[b"old"]
    for _ in range(round(60 / REPORT_INTERVAL_S)):
        certificates.refresh([])
        assert certificates.earliest == {"client": old.not_after}
    assert certificates.take_warning(renewed.not_after).endswith("`dkvctl certs renew web`")
    certificates.refresh([])
    assert certificates.earliest == {"client": renewed.not_after}


def test_each_expiring_certificate_is_logged_every_six_hours() -> None:
    certificates = ClientCertificates(lambda: None, list)
    expiring = [ClientExpiry(NOW_S + DAY_S, f"web{number}") for number in range(12)]
    certificates.refresh([*expiring, ClientExpiry(NOW_S + 31 * DAY_S, "web-renewed")])
    warnings = [certificates.take_warning(NOW_S + delay_s) for delay_s in (0, 5, 10, 6 * 3_600)]
    assert [warning.count('"web') for warning in warnings] == [10, 2, 0, 10]
    assert "`dkvctl certs renew web0` or your external CA" in warnings[0]


@pytest.mark.parametrize("character", ["\\", '"', "\n", "\U0001f600"])
def test_largest_report_of_the_etcd_port_reaches_the_node(character: str) -> None:
    clients = first_to_expire(
        {"notAfter": f"Jan 1 00:00:00 {year} GMT", "subject": [[("commonName", character * 500)]]}
        for year in range(9000, 9100)
    )
    report = ExpiryReport({"etcd-server": NOW_S, "etcd-client-ca": NOW_S}, clients)
    lines: list[LogLine] = []
    output = OutputForwarder(lines.append)
    output.feed(msgspec.json.encode(report) + b"\n", 0)
    assert (output.expiry_report, lines) == (report, [])

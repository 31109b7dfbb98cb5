"""Which clients a port remembers and reports."""

from msgspec.structs import replace

from dkv._protocol.status import CertificateInfo
from dkv_actors.runtime.net.certificate_usage import MAX_REPORTED_CLIENTS, RecentClients

DAY_S = 86_400
BOTH = ["new", "old"]
OLD = CertificateInfo("client", "web", "old", expires_at_ms=10, serial=1)
NEW = CertificateInfo("client", "web", "new", expires_at_ms=20, serial=2)


def test_a_client_stays_in_the_metric_for_a_minute_and_in_the_list_for_a_day() -> None:
    recent = RecentClients()
    recent.update((), [OLD], BOTH, 0)
    reports = [recent.update((), (), BOTH, now_s) for now_s in (59, 60, DAY_S - 1, DAY_S)]
    assert [report.earliest_expiry_ms for report in reports] == [10, None, None, None]
    assert [len(report.clients) for report in reports] == [1, 1, 1, 0]


def test_a_certificate_is_replaced_once_its_last_connection_closes() -> None:
    recent = RecentClients()
    assert recent.update([OLD], [NEW], BOTH, 0).clients == (replace(OLD, is_connected=True), NEW)
    assert recent.update((), [OLD], BOTH, 5).clients == (NEW,)


def test_clients_of_a_retired_ca_are_forgotten() -> None:
    external = CertificateInfo("etcd-client", "web", "")
    recent = RecentClients()
    recent.update((), [OLD, external], BOTH, 0)
    assert recent.update((), (), ["new"], 5).clients == (external,)


def test_clients_of_the_old_ca_are_omitted_last() -> None:
    others = [replace(NEW, name=f"app{n}", expires_at_ms=1) for n in range(MAX_REPORTED_CLIENTS)]
    report = RecentClients().update((), [*others, OLD], BOTH, 0)
    assert (report.clients[0], report.clients_omitted) == (OLD, 1)

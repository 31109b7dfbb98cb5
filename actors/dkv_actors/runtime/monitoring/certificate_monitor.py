"""Reports the certificates of all ports in the node's status, metrics and log.

The metrics port needs no authentication, so it exports only the earliest expiry time per port. The
names of the clients appear in the log, and in the status that admins receive.
"""

import shlex
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from dkv._limits import INT_MAX
from dkv._protocol.status import RETIRED_ISSUER, CertificateInfo, ProcessStatus
from dkv._security.certificate import fingerprint
from dkv._security.expiry import describe_expiry
from dkv._security.trust_file import Trust
from dkv_actors.core.raft.configuration import MemberRecord
from dkv_actors.runtime.net.certificate_usage import UsageReport, select_clients
from dkv_actors.runtime.net.client_certificates import describe_certificate, read_if_trusted
from dkv_actors.runtime.net.credentials import LoadedCredentials

_WARNING_INTERVAL_S = 6 * 3_600
_MAX_WARNINGS_PER_LINE = 10
_ETCD_METRIC_LABELS = {"etcd-server": "etcd-server", "etcd-ca": "etcd-client-ca"}


class CertificateMonitor:
    """Combines the reports of the native port and the etcd port.

    Args:
        get_native: Returns the native port's report.
        get_etcd: Returns the etcd port's report, or None while the port is starting.
    """

    def __init__(
        self, get_native: Callable[[], UsageReport], get_etcd: Callable[[], UsageReport | None]
    ) -> None:
        self._get_native = get_native
        self._get_etcd = get_etcd
        self._warned: set[CertificateInfo] = set()
        self._repeat_warnings_s = 0

    def add_to_status(
        self, status: ProcessStatus, keys: LoadedCredentials, members: Iterable[MemberRecord]
    ) -> ProcessStatus:
        """Return `status` with its certificate fields, given the committed member records."""
        reports = self._reports()
        own = list(_describe_credentials(keys, members))
        own += [cert for report in reports.values() for cert in report.own]
        clients = [cert for report in reports.values() for cert in report.clients]
        selected = select_clients(clients, [cert.issuer for cert in own if cert.kind == "ca"])
        client_count = len(clients) + sum(report.clients_omitted for report in reports.values())
        return replace(
            status,
            trust_domain=keys.client_trust.domain.hex() if keys.client_trust else "",
            certificates=[*own, *selected],
            clients_omitted=client_count - len(selected),
            certificates_partial="etcd" not in reports,
        )

    def etcd_expiries(self) -> dict[str, int]:
        """Return the earliest expiry in each file of the etcd port, in Unix seconds, by label."""
        report = self._get_etcd()
        latest_first = sorted(report.own if report else (), key=lambda cert: -cert.expires_at_ms)
        return {_ETCD_METRIC_LABELS[c.kind]: c.expires_at_ms // 1_000 for c in latest_first}

    def client_expiries(self) -> dict[str, int]:
        """Return the earliest expiry among the last minute's clients, in Unix seconds, by port."""
        return {
            port: report.earliest_expiry_ms // 1_000
            for port, report in self._reports().items()
            if report.earliest_expiry_ms is not None
        }

    def take_warning(self, now_s: int) -> str:
        """Return a log message about expiring client certificates not logged recently, or ""."""
        if now_s >= self._repeat_warnings_s:
            self._repeat_warnings_s = now_s + _WARNING_INTERVAL_S
            self._warned.clear()
        warnings: list[str] = []
        for report in self._reports().values():
            for client in (replace(cert, is_connected=False) for cert in report.clients):
                expiry = describe_expiry(client.expires_at_ms // 1_000, now_s)
                if expiry and client not in self._warned and len(warnings) < _MAX_WARNINGS_PER_LINE:
                    self._warned.add(client)
                    command = f"`dkvctl certs renew {shlex.quote(client.name)}`"
                    remedy = f"renew it with {command if client.issuer else 'your external CA'}"
                    warnings.append(f"{client.description} {expiry}; {remedy}")
        return "; ".join(warnings)

    def _reports(self) -> dict[str, UsageReport]:
        reports = {"client": self._get_native(), "etcd": self._get_etcd()}
        return {port: report for port, report in reports.items() if report is not None}


def _describe_credentials(
    keys: LoadedCredentials, members: Iterable[MemberRecord]
) -> Iterator[CertificateInfo]:
    if keys.client_trust and keys.server_certificate:
        yield from _describe_authorities("ca", keys.client_trust)
        yield describe_certificate("server", keys.server_certificate)
    if keys.peer_trust and keys.node_certificate:
        yield from _describe_authorities("peer-ca", keys.peer_trust)
        yield describe_certificate("node", keys.node_certificate)
        for member in members:
            if certificate := read_if_trusted(member.certificate, keys.peer_trust):
                yield describe_certificate("member", certificate)
            elif member.certificate:
                yield CertificateInfo("member", member.name, RETIRED_ISSUER, expires_at_ms=0)


def _describe_authorities(kind: str, trust: Trust) -> Iterator[CertificateInfo]:
    for authority in trust.authorities:
        expires_at_ms = min(authority.not_after * 1_000, INT_MAX)
        yield CertificateInfo(kind, "", fingerprint(authority.key), expires_at_ms)

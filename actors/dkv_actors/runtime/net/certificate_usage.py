"""Which certificates are in use on a port, for expiry warnings and for rotating the CA.

Lists of `authorities` hold the fingerprints of the trusted dkv CAs, the newest first.
"""

from collections.abc import Collection, Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from dkv._limits import KIB
from dkv._protocol.status import CertificateInfo
from dkv_actors.core.limits import MAX_CONNECTIONS

REPORT_INTERVAL_S = 5.0
MAX_REPORTED_CLIENTS = 100
MAX_REPORT_BYTES = 32 * KIB  # The size of the largest `UsageReport` in JSON.
_RECENT_S = 24 * 3_600
# A short-lived client, such as a cron job, must stay in the metric until Prometheus has scraped it.
_METRIC_WINDOW_S = 60


class UsageReport(Struct, frozen=True):
    """The certificates of one port. The etcd port sends this to its node as a line of JSON.

    Attributes:
        clients: The recent clients, as chosen by `select_clients`.
        clients_omitted: The number of further recent clients.
        earliest_expiry_ms: When the first certificate of the last minute's clients expires.
        own: The etcd port's server certificate and CAs.
    """

    clients: tuple[CertificateInfo, ...]
    clients_omitted: int = 0
    earliest_expiry_ms: int | None = None
    own: tuple[CertificateInfo, ...] = ()


class RecentClients:
    """Remembers the certificates that the clients of a port have used in the last 24 hours."""

    def __init__(self) -> None:
        self._last_seen_s: dict[CertificateInfo, float] = {}  # The least recently seen first.

    def __contains__(self, certificate: CertificateInfo) -> bool:
        return certificate in self._last_seen_s

    def update(
        self,
        connected: Collection[CertificateInfo],
        closed: Iterable[CertificateInfo],
        authorities: Sequence[str],
        now_s: float,
    ) -> UsageReport:
        """Record the port's connections, and return a report.

        Args:
            connected: The certificates of the open connections.
            closed: Those of the connections that have closed since the last call.
            authorities: The trusted CAs. The clients of other dkv CAs are forgotten.
            now_s: The monotonic time.
        """
        for certificate in (*closed, *connected):
            self._last_seen_s.pop(certificate, None)
            self._last_seen_s[certificate] = now_s
        issuers = {"", *authorities}
        self._last_seen_s = {
            certificate: seen_s
            for certificate, seen_s in list(self._last_seen_s.items())[-2 * MAX_CONNECTIONS :]
            if now_s - seen_s < _RECENT_S and certificate.issuer in issuers
        }
        recent = [replace(cert, is_connected=cert in connected) for cert in self._last_seen_s]
        clients = set(recent) - find_replaced(recent)
        selected = select_clients(clients, authorities)
        expiries_ms = (
            certificate.expires_at_ms
            for certificate, seen_s in self._last_seen_s.items()
            if now_s - seen_s < _METRIC_WINDOW_S
        )
        return UsageReport(selected, len(clients) - len(selected), min(expiries_ms, default=None))


def select_clients(
    clients: Iterable[CertificateInfo], authorities: Sequence[str]
) -> tuple[CertificateInfo, ...]:
    """Return the clients that fit in a report: those of an old CA, then the first to expire."""
    old = authorities[1:]
    ordered = sorted(clients, key=lambda c: (c.issuer not in old, c.expires_at_ms, c.name))
    return tuple(ordered[:MAX_REPORTED_CLIENTS])


def find_replaced(certificates: Iterable[CertificateInfo]) -> set[CertificateInfo]:
    """Return the client certificates that are disconnected, and whose name has used a newer one."""
    # X.509 certificates that were issued soon after a revocation start at the same time.
    clients = sorted(
        (cert for cert in certificates if cert.is_client and cert.name),
        key=lambda cert: (cert.serial, cert.expires_at_ms),
    )
    newest = {(cert.kind, cert.name): (cert.serial, cert.expires_at_ms) for cert in clients}
    return {
        cert
        for cert in clients
        if not cert.is_connected
        and (cert.serial, cert.expires_at_ms) < newest[cert.kind, cert.name]
    }

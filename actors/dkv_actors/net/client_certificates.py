"""Tracks when the certificates of connected clients expire.

The metrics port needs no authentication, so it exports only the earliest expiry time per port. The
names of the clients appear in the log.

Certificates are tracked per connection. The gateway's cache of authenticated keys cannot be used,
because a renewed certificate has the same key as the old one. That cache would neither notice a
renewal, nor reveal that one of several processes with the same key still has the old file.
"""

import shlex
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache

from dkv.limits import MAX_CONNECTIONS
from dkv.security.certificate import read_certificate
from dkv.security.dates import describe_expiry
from dkv.security.errors import CertificateError
from dkv.security.expiry_report import MAX_REPORTED_CLIENTS, REPORT_INTERVAL_S, ClientExpiry
from dkv.security.trust_file import Trust
from dkv_actors.gateway.principal import Principal

_WARNING_INTERVAL_S = 6 * 3_600
# A short-lived client, such as a cron job, must stay in the metric until Prometheus has scraped it.
_RETENTION_S = 60
# Many connections share a certificate, whose signature then needs to be verified only once.
_read_certificate = lru_cache(maxsize=256)(read_certificate)


class ClientCertificates:
    """The certificates of the clients on the native port and the etcd port.

    The event loop calls `record`, and the main thread calls the other methods.

    Args:
        get_trust: Returns the trust file that verifies clients, or None in insecure mode.
        get_open_ids: Returns the routing ids of the native port's open connections.

    Attributes:
        earliest: The earliest expiry time in Unix seconds, for each port that had clients in the
            last minute. Any thread may read it.
    """

    def __init__(
        self, get_trust: Callable[[], Trust | None], get_open_ids: Callable[[], Iterable[bytes]]
    ) -> None:
        self.earliest: dict[str, int] = {}
        self._get_trust = get_trust
        self._get_open_ids = get_open_ids
        self._by_connection: dict[bytes, ClientExpiry] = {}
        self._by_port: dict[str, list[ClientExpiry]] = {}
        self._recent: deque[dict[str, int]] = deque(maxlen=round(_RETENTION_S / REPORT_INTERVAL_S))
        self._warned: set[tuple[str, ClientExpiry]] = set()
        self._repeat_warnings_s = 0

    def record(self, routing_id: bytes, principal: Principal, text: bytes) -> None:
        """Remember the certificate that an authenticated connection has presented."""
        trust = self._get_trust()
        # The size limit applies if the main thread hangs, and stops removing closed connections.
        if trust is None or principal.is_node or len(self._by_connection) > 2 * MAX_CONNECTIONS:
            return
        try:
            certificate = _read_certificate(text, trust.authority_keys)
        except CertificateError:
            return
        if certificate.curve_key == principal.key:
            self._by_connection[routing_id] = ClientExpiry(certificate.not_after, certificate.name)

    def refresh(self, etcd_clients: Iterable[ClientExpiry]) -> None:
        """Update `earliest`, and forget closed connections. Call this every `REPORT_INTERVAL_S`.

        A closed connection still counts this one time, so that short-lived clients get a warning.
        """
        # Copy first. Otherwise a connection that opens in between would be taken for closed.
        recorded = self._by_connection.copy()
        for routing_id in recorded.keys() - self._get_open_ids():
            del self._by_connection[routing_id]
        self._by_port = {"client": sorted(set(recorded.values())), "etcd": sorted(etcd_clients)}
        self._recent.append(
            {port: clients[0].expiry_s for port, clients in self._by_port.items() if clients}
        )
        earliest: dict[str, int] = {}
        for sample in self._recent:
            for port, expiry_s in sample.items():
                earliest[port] = min(expiry_s, earliest.get(port, expiry_s))
        self.earliest = earliest

    def take_warning(self, now_s: int) -> str:
        """Return a log message about expiring certificates not reported recently, or ""."""
        if now_s >= self._repeat_warnings_s:
            self._repeat_warnings_s = now_s + _WARNING_INTERVAL_S
            self._warned.clear()
        warnings: list[str] = []
        for port, clients in self._by_port.items():
            for client in clients:
                if (port, client) in self._warned:
                    continue
                expiry = describe_expiry(client.expiry_s, now_s)
                if not expiry or len(warnings) == MAX_REPORTED_CLIENTS:
                    break
                self._warned.add((port, client))
                kind = "client"
                # An external CA may put any text into a name.
                remedy = f"renew it with `dkvctl certs renew {shlex.quote(client.name)}`"
                if port == "etcd":
                    kind = "etcd client"
                    remedy += " or your external CA"
                warnings.append(f'{kind} certificate "{client.name}" {expiry}; {remedy}')
        return "; ".join(warnings)

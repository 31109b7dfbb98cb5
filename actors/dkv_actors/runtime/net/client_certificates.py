"""Tracks the certificates of the native port's clients.

Certificates are tracked per connection. The gateway's cache of authenticated keys cannot be used,
because a renewed certificate has the same key as the old one. That cache would neither notice a
renewal, nor reveal that one of several processes with the same key still has the old file.
"""

import threading
import time
from collections.abc import Callable, Iterable
from functools import lru_cache

from dkv._limits import INT_MAX
from dkv._protocol.status import CertificateInfo
from dkv._security.certificate import Certificate, fingerprint, read_certificate
from dkv._security.errors import CertificateError
from dkv._security.trust_file import Trust
from dkv_actors.core.limits import MAX_CONNECTIONS
from dkv_actors.core.messages.messages import CertificatePresented
from dkv_actors.runtime.net.certificate_usage import RecentClients, UsageReport


class ClientCertificates:
    """The certificates of recent clients. The event loop calls `record`; the rest is thread-safe.

    Args:
        get_trust: Returns the trust file that verifies clients, or None in insecure mode.
        get_open_ids: Returns the routing ids of the port's open connections.
    """

    def __init__(
        self, get_trust: Callable[[], Trust | None], get_open_ids: Callable[[], Iterable[bytes]]
    ) -> None:
        self._get_trust = get_trust
        self._get_open_ids = get_open_ids
        self._by_connection: dict[bytes, CertificateInfo] = {}
        self._recent = RecentClients()
        self._report = UsageReport(clients=())
        self._has_new_certificate = False
        self._refresh_lock = threading.Lock()

    def record(self, msg: CertificatePresented) -> None:
        """Remember the certificate that an authenticated connection has presented."""
        trust = self._get_trust()
        # The size limit applies if the main thread hangs, and stops removing closed connections.
        if trust is None or len(self._by_connection) > 2 * MAX_CONNECTIONS:
            return
        certificate = read_if_trusted(msg.certificate, trust)
        if certificate is not None and certificate.curve_key == msg.key:
            info = describe_certificate("client", certificate)
            self._by_connection[msg.client] = info
            if info not in self._recent:
                self._has_new_certificate = True

    def report(self) -> UsageReport:
        """Return the recent clients. New certificates show at once, the rest after `refresh`."""
        if self._has_new_certificate:
            self.refresh()
        return self._report

    def refresh(self) -> None:
        """Update the report, and forget closed connections. Call this every `REPORT_INTERVAL_S`."""
        trust = self._get_trust()
        authorities = [fingerprint(key) for key in trust.authority_keys] if trust else []
        with self._refresh_lock:
            self._has_new_certificate = False
            # Copy first. Otherwise a connection that opens in between would be taken for closed.
            recorded = self._by_connection.copy()
            closed = set()
            for routing_id in recorded.keys() - self._get_open_ids():
                del self._by_connection[routing_id]
                closed.add(recorded.pop(routing_id))
            connected = set(recorded.values())
            self._report = self._recent.update(connected, closed, authorities, time.monotonic())


def describe_certificate(kind: str, certificate: Certificate) -> CertificateInfo:
    """Convert a certificate for the node's status."""
    return CertificateInfo(
        kind=kind,
        name="" if kind == "server" else certificate.name,
        issuer=fingerprint(certificate.issuer),
        expires_at_ms=min(certificate.not_after * 1_000, INT_MAX),
        serial=certificate.serial,
    )


def read_if_trusted(text: bytes, trust: Trust) -> Certificate | None:
    """Return a certificate, even an expired one, or None unless a trusted CA has signed it."""
    try:
        return _read_certificate(text, trust.authority_keys)
    except CertificateError:
        return None


# Many connections share a certificate, whose signature then needs to be verified only once.
_read_certificate = lru_cache(maxsize=256)(read_certificate)

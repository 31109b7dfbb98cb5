"""Warn about certificates that will expire while a client is running."""

from dkv._limits import SECOND
from dkv._security.certificate import Certificate
from dkv._security.expiry import describe_expiry, expires_soon
from dkv.client._concurrency.callbacks import WARNING
from dkv.client._connection_state import ConnectionMonitor

_WARNING_INTERVAL_US = 86_400 * SECOND


def warn_about_expiry(certificate: Certificate, monitor: ConnectionMonitor, now_s: int) -> None:
    """Log a daily warning if a certificate is due for renewal at Unix time `now_s`."""
    if not expires_soon(certificate.not_before, certificate.not_after, now_s):
        return
    is_server = certificate.role == "server"
    name = "server" if is_server else certificate.name
    topic = f"certificate {name} {certificate.serial}"
    if monitor.log.is_enabled(WARNING) and monitor.is_log_due(topic, _WARNING_INTERVAL_US):
        monitor.log.write(
            WARNING,
            'certificate "%s" %s; run `dkvctl certs renew %s`, and update %s files',
            name,
            describe_expiry(certificate.not_after, now_s),
            name,
            "the nodes'" if is_server else "this client's",
        )

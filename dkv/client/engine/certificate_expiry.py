"""Warn about certificates that will expire while a client is running."""

from copy import copy

from dkv.client.concurrency.callbacks import WARNING
from dkv.client.config.credentials import CredentialFiles
from dkv.client.connection_state import ConnectionMonitor
from dkv.limits import SECOND
from dkv.security.certificate import Certificate
from dkv.security.dates import describe_expiry, expires_soon

_WARNING_INTERVAL_US = 86_400 * SECOND


def warn_about_expiry(files: CredentialFiles, monitor: ConnectionMonitor, now_s: int) -> None:
    """Log a daily warning about each certificate that is due for renewal at Unix time `now_s`."""
    if not monitor.log.is_enabled(WARNING) or not (expiring := _find_expiring(files, now_s)):
        return
    topic = f"certificates {[certificate.serial for certificate in expiring]}"
    if not monitor.is_log_due(topic, _WARNING_INTERVAL_US):
        return
    # The client keeps its certificate until a node rejects it. There is nothing to warn about if
    # a renewed one is waiting in the files.
    on_disk = copy(files)
    on_disk.reload_if_changed(now_s)
    for certificate in _find_expiring(on_disk, now_s):
        name = "server" if certificate.role == "server" else certificate.name
        monitor.log.write(
            WARNING,
            'certificate "%s" %s; run `dkvctl certs renew %s`, and update this client\'s files',
            name,
            describe_expiry(certificate.not_after, now_s),
            name,
        )


def _find_expiring(files: CredentialFiles, now_s: int) -> list[Certificate]:
    return [
        certificate
        for certificate in files.certificates
        if expires_soon(certificate.not_before, certificate.not_after, now_s)
    ]

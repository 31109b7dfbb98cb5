"""Reloads the etcd port's certificates, and tells the node which ones are in use."""

import asyncio
import os
import ssl
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from dkv._protocol.status import CertificateInfo
from dkv_actors.runtime.net.certificate_usage import REPORT_INTERVAL_S, RecentClients, UsageReport
from dkv_services.etcd.auth.authenticator import common_name
from dkv_services.etcd.transport.connection import EtcdConnections
from dkv_services.etcd.transport.tls import (
    ServerTls,
    authority_fingerprint,
    issuer_name,
    printable_name,
)

_RELOAD_INTERVAL_S = 1.0


async def monitor_certificates(tls: ServerTls | None, connections: EtcdConnections) -> None:
    """Reload changed files and write `UsageReport`s to the node, until cancelled.

    Unchanged reports are repeated, because the node drops lines if the port logs too much.
    """
    recent = RecentClients()
    report = UsageReport(clients=())
    next_report_s = 0.0
    while True:
        if tls:
            tls.refresh(connections.drop_untrusted)
            tls.warn_if_expiring(int(time.time()))
        own = tls.certificates if tls else ()
        now_s = time.monotonic()
        if now_s >= next_report_s or own != report.own:
            next_report_s = now_s + REPORT_INTERVAL_S
            clients = recent.update(
                describe_clients(connections.open_certificates()),
                describe_clients(connections.take_closed_certificates()),
                [cert.issuer for cert in own if cert.is_authority and cert.issuer],
                now_s,
            )
            report = msgspec.structs.replace(clients, own=own)
            with suppress(OSError):  # The node has exited.
                os.write(sys.stdout.fileno(), msgspec.json.encode(report) + b"\n")
        await asyncio.sleep(_RELOAD_INTERVAL_S)


def describe_clients(certificates: Iterable[Mapping[str, Any]]) -> set[CertificateInfo]:
    """Convert results of `getpeercert`."""
    # Many connections share a certificate, and parsing dates is slow.
    distinct = {(cert["issuer"], cert["serialNumber"]): cert for cert in certificates}
    return {
        CertificateInfo(
            kind="etcd-client",
            name=printable_name(common_name(certificate)),
            issuer=authority_fingerprint(issuer_name(certificate)),
            expires_at_ms=ssl.cert_time_to_seconds(certificate["notAfter"]) * 1_000,
            serial=max(ssl.cert_time_to_seconds(certificate["notBefore"]), 0) * 1_000,
        )
        for certificate in distinct.values()
    }

"""Reports the expiry of the etcd port's certificates to the node, for its metrics and its log."""

import asyncio
import os
import ssl
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from dkv.etcd.auth.authenticator import common_name
from dkv.etcd.transport.port import Port
from dkv.etcd.transport.tls import ServerTls
from dkv.limits import MAX_NAME_BYTES
from dkv.security.expiry_report import (
    MAX_REPORTED_CLIENTS,
    REPORT_INTERVAL_S,
    ClientExpiry,
    ExpiryReport,
)

# The node samples the latest report on its own schedule, so it could miss a single report.
_REPORTS_PER_CLIENT = 3


async def report_expiry_forever(tls: ServerTls, port: Port) -> None:
    """Write an `ExpiryReport` to the node at regular intervals, until cancelled.

    Unchanged reports are repeated, because the node drops lines if the port logs too much.
    """
    recent: deque[list[ClientExpiry]] = deque(maxlen=_REPORTS_PER_CLIENT)
    while True:
        recent.append(first_to_expire(port.take_client_certificates()))
        clients = sorted({client for sample in recent for client in sample})
        report = ExpiryReport(tls.expiries(), clients[:MAX_REPORTED_CLIENTS])
        with suppress(OSError):  # The node has exited.
            os.write(sys.stdout.fileno(), msgspec.json.encode(report) + b"\n")
        await asyncio.sleep(REPORT_INTERVAL_S)


def first_to_expire(certificates: Iterable[Mapping[str, Any]]) -> list[ClientExpiry]:
    """Return the clients whose certificates expire first, given results of `getpeercert`."""
    # Many connections share a certificate, and parsing dates is slow.
    distinct = {(certificate["notAfter"], common_name(certificate)) for certificate in certificates}
    clients = [
        # An external CA may put any text into a name.
        ClientExpiry(ssl.cert_time_to_seconds(date), ascii(name)[1:-1][:MAX_NAME_BYTES])
        for date, name in distinct
    ]
    return sorted(clients)[:MAX_REPORTED_CLIENTS]

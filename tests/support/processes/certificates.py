"""Replaces the certificates of a test cluster."""

import signal
from pathlib import Path

from dkv._security.certificate import Certificate
from dkv._security.identity import CURVE_KEY_KIND
from dkv._security.secrets import derive_curve_pair, read_secret
from dkv_services.certs.authority import DAY_S, load_authority
from dkv_services.certs.writing import replace_file
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import wait_until


def reissue_certificate(certs: Path, name: str, role: str, expiry_s: float) -> None:
    """Replace a certificate, keeping its key. It is valid for the ten days up to `expiry_s`."""
    authority = load_authority(certs / "authority.key", None)
    public_key = derive_curve_pair(read_secret(certs / f"{name}.key", CURVE_KEY_KIND)).public
    issued_at_ms = int((expiry_s - 10 * DAY_S) * 1_000)
    certificate = authority.certify(name, public_key, role, issued_at_ms, 10)
    replace_file(certs / f"{name}.cert", certificate.text, 0o644)


def stage_certificate(cluster: Cluster, name: str, role: str) -> Certificate:
    """Issue a new key and certificate into a directory that the nodes do not read."""
    staging = cluster.directory / "staging"
    staging.mkdir(exist_ok=True)
    return issue(cluster.authority, staging, name, role)


def install_staged_certificate(cluster: Cluster, name: str) -> None:
    """Move the files of `stage_certificate` into the cluster's certificate directory."""
    for file in (f"{name}.cert", f"{name}.key"):
        (cluster.directory / "staging" / file).replace(cluster.directory / "certs" / file)


def reload_certificates(cluster: Cluster) -> None:
    """Send SIGHUP to all nodes, and wait until each has reloaded its certificates."""

    def count_reloads(name: str) -> int:
        return len(cluster.log_messages(name, "reload", "info"))

    counts_before = {name: count_reloads(name) for name in cluster.names}
    for name in cluster.names:
        cluster.signal(name, signal.SIGHUP)
    wait_until(
        lambda: all(count_reloads(name) > count for name, count in counts_before.items()),
        "all nodes reload their certificates",
    )

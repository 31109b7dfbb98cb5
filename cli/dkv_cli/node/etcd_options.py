"""Convert `--listen-etcd` and related options to settings for the server of etcd's v3 API.

That server, the etcd port, runs in a child process and connects to its node as a client, using
ZeroMQ CURVE keys. This module runs in the node's process. It does not import the gRPC and HTTP
libraries, so only the child pays for their memory.
"""

from pathlib import Path
from typing import Any, NamedTuple

from dkv._errors import Misconfigured
from dkv._extras import require_etcd_extra
from dkv._host.files import exists, open_input
from dkv._ids import (
    WILDCARD_HOSTS,
    Address,
    check_name,
    check_user_name,
    is_loopback,
    parse_address,
    split_addresses,
)
from dkv._limits import MIB
from dkv._security.errors import CertificateError
from dkv_actors.runtime.etcd_port.supervisor import ChildSpec
from dkv_actors.runtime.etcd_port.version import check_version
from dkv_actors.runtime.net.credentials import NodeCredentials
from dkv_actors.runtime.settings import Settings
from dkv_services.etcd.limits import ETCD_MIN_MEMORY_BYTES
from dkv_services.etcd.settings import PortKeys, PortSettings


class _TlsFiles(NamedTuple):
    """Absolute paths of the port's TLS files. A path is empty if the file is not used."""

    cert: str = ""
    key: str = ""
    client_ca: str = ""


def build_child_spec(params: dict[str, Any], settings: Settings) -> ChildSpec:
    """Describe the child process, given click's parameters and the node's settings.

    Raises:
        Misconfigured: An option is invalid, or a file or library is missing.
    """
    addresses = _parse_listen_addresses(params["listen_etcd"])
    for address in addresses:
        _check_port_conflicts(address, settings)
    require_etcd_extra()
    # An open port accepts clients without authentication. The port is always open on a node that
    # runs with --insecure, and so has no certificate files.
    is_open = settings.files is None or params["etcd_open"]
    host, port = settings.listen_client
    if is_open:
        _reject_client_cert_options(params)
    try:
        tls_files = _find_tls_files(params, is_open=is_open)
    except OSError as error:
        raise CertificateError(f"cannot read {error.filename}: {error.strerror}") from error
    port_settings = PortSettings(
        node=settings.name,
        data_dir=str(settings.data_dir.absolute()),
        endpoint=str(Address("127.0.0.1" if host in WILDCARD_HOSTS else host, port)),
        listen=addresses[0],
        extra_listen=addresses[1:],
        cert=tls_files.cert,
        key=tls_files.key,
        client_ca=tls_files.client_ca,
        requires_client_cert=params["etcd_client_cert_auth"],
        shared_user=_parse_shared_user(params),
        is_open=is_open,
        advertised=_parse_advertised_urls(params["advertise_etcd"]),
        version=check_version(params["etcd_version"]),
        memory_bytes=_check_memory_limit(params["etcd_memory_max"]),
        election_timeout_s=params["election_timeout_ms"] / 1_000,
    )

    def encode_config(credentials: NodeCredentials) -> bytes:
        server = credentials.keys.server
        child_keys = credentials.etcd_port_keys
        if server is None:
            return port_settings.to_line()
        keys = PortKeys(
            child_keys.public.decode(), child_keys.secret.decode(), server.public.decode()
        )
        return port_settings._replace(keys=keys).to_line()

    # An insecure node cannot authenticate users, so `etcdctl auth enable` is no remedy there.
    abilities = (
        "remove members and save snapshots"
        if settings.files is None
        else "manage members and users, and so obtain snapshots with all password hashes, "
        "unless `etcdctl auth enable` is in effect"
    )
    warning = (
        "authentication is disabled on the etcd port: anyone who can connect to "
        f"{' or '.join(map(str, addresses))} can read and write every key, {abilities}"
    )
    return ChildSpec(
        "dkv_services.etcd.main",
        encode_config,
        addresses,
        warning if is_open else "",
        port_settings.version,
        has_shared_user=bool(port_settings.shared_user),
    )


def _parse_listen_addresses(text: str) -> tuple[Address, ...]:
    """Parse --listen-etcd. Loopback comes last, because the first address is advertised."""
    addresses = [
        parse_address(part, "--listen-etcd", needs_host=False)
        for part in split_addresses(text, "--listen-etcd")
    ]
    return tuple(sorted(dict.fromkeys(addresses), key=lambda address: is_loopback(address.host)))


def _reject_client_cert_options(params: dict[str, Any]) -> None:
    """Refuse options that would make an open port look as if it required certificates."""
    option = "--etcd-open" if params["etcd_open"] else "--insecure"
    for name in ("etcd_client_ca", "etcd_client_cert_auth", "etcd_shared_user"):
        if params[name]:
            other = f"--{name.replace('_', '-')}"
            raise Misconfigured(
                f"{other} cannot be combined with {option}, which lets clients without a "
                "certificate read and write every key. To admit any certificate from your CA and "
                f"nobody else, remove {option} and use --etcd-client-cert-auth with "
                f"--etcd-shared-user NAME. To allow unauthenticated access, remove {other}"
            )


def _check_memory_limit(size: int) -> int:
    if size < ETCD_MIN_MEMORY_BYTES:
        raise Misconfigured(
            f"--etcd-memory-max must be at least {ETCD_MIN_MEMORY_BYTES // MIB}MiB, "
            f"got {size} bytes"
        )
    return size


def _parse_shared_user(params: dict[str, Any]) -> str:
    name = params["etcd_shared_user"]
    if not name:
        return ""
    if not params["etcd_client_cert_auth"]:
        raise Misconfigured("--etcd-shared-user requires --etcd-client-cert-auth")
    return check_user_name(name, "--etcd-shared-user")


def _check_port_conflicts(listen: Address, settings: Settings) -> None:
    for option, other in (
        ("--listen-peer-address", settings.listen_peer),
        ("--listen-client-address", settings.listen_client),
        ("--metrics-address", settings.metrics),
    ):
        if other is not None and other.port == listen.port:
            hosts = {other.host, listen.host}
            if len(hosts) == 1 or not hosts.isdisjoint(WILDCARD_HOSTS):
                raise Misconfigured(
                    f"--listen-etcd and {option} both use port {listen.port}; change one of them"
                )


def _find_tls_files(params: dict[str, Any], *, is_open: bool) -> _TlsFiles:
    """Find the TLS files. An open (unauthenticated) port uses TLS only if --etcd-cert is set."""
    cert = params["etcd_cert"]
    key = params["etcd_key"]
    client_ca = params["etcd_client_ca"]
    directory: Path | None = params["certs"]
    name = params["name"]
    if (cert is None) != (key is None):
        raise Misconfigured("--etcd-cert and --etcd-key must be used together")
    if cert is None and is_open:
        return _TlsFiles()
    if cert is None:
        if directory is None or not exists(cert := directory / f"{name}.etcd.crt"):
            missing = f", but {cert} does not exist" if cert else ""
            raise CertificateError(
                f"the etcd port requires a TLS certificate{missing}. Create one with `dkvctl "
                f"certs etcd --node {name} --host HOST` on the machine that has the CA key, or "
                "pass your own with --etcd-cert and --etcd-key. "
                "To let anyone read and write without TLS or authentication, use --etcd-open"
            )
        key = directory / f"{name}.etcd.key"
    if client_ca is None and directory is not None and exists(directory / "etcd-ca.crt"):
        client_ca = directory / "etcd-ca.crt"
    if client_ca is None and params["etcd_client_cert_auth"]:
        raise Misconfigured(
            "--etcd-client-cert-auth needs a CA to verify certificates; set --etcd-client-ca, or "
            "add etcd-ca.crt to the --certs directory"
        )
    return _TlsFiles(
        _resolve_file(cert), _resolve_file(key), _resolve_file(client_ca) if client_ca else ""
    )


def _resolve_file(path: Path) -> str:
    with open_input(path):
        if not path.is_file():
            raise Misconfigured(
                f"{path} must be a regular file, so that the etcd port can reload it"
            )
    return str(path.absolute())


def _parse_advertised_urls(text: str) -> dict[str, str]:
    urls = {}
    for entry in split_addresses(text, "--advertise-etcd") if text.strip() else ():
        name, equals, url = entry.strip().partition("=")
        scheme, _, address = url.partition("://")
        if not equals or name in urls or (url and scheme not in ("http", "https")):
            raise Misconfigured(
                f"invalid --advertise-etcd entry {entry.strip()!r}; list each member once as "
                "NAME=URL, for example n1=https://10.0.0.1:2379"
            )
        if url:
            url = f"{scheme}://{parse_address(address.removesuffix('/'), '--advertise-etcd')}"
        urls[check_name(name, "--advertise-etcd")] = url
    return urls

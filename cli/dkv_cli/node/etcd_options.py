"""Checks `--listen-etcd` and its companions, and turns them into the plan of the node's child.

It loads none of the libraries that serve the port: only the child needs their memory.
"""

from hashlib import blake2b
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from dkv.errors import Misconfigured
from dkv.etcd.settings import CurveKeys, PortSettings
from dkv.host.extras import missing_extra
from dkv.host.files import open_input
from dkv.ids import WILDCARD_HOSTS, Address, check_name, parse_address, split_addresses
from dkv.security.errors import CertificateError
from dkv_actors.net.credentials import NodeCredentials
from dkv_actors.process.child import ChildSpec
from dkv_actors.settings import Settings

_EXTRA = ("grpclib", "aiohttp", "google", "google.protobuf")  # a package before its parts


def check_extra() -> None:
    """Raise `Misconfigured` if the libraries of the etcd port are not installed."""
    if not all(map(find_spec, _EXTRA)):
        raise Misconfigured(missing_extra("the etcd port", "etcd"))


def etcd_plan(given: dict[str, Any], settings: Settings) -> ChildSpec:
    """The plan for the options of `dkv`. Raises `DkvError` if the port could not work."""
    listen = parse_address(given["listen_etcd"], "--listen-etcd", needs_host=False)
    _check_apart(listen, settings)
    check_extra()
    is_open = settings.files is None or given["etcd_open"]
    host, port = settings.listen_client
    port_settings = PortSettings(
        settings.name,
        str(Address("127.0.0.1" if host in WILDCARD_HOSTS else host, port)),
        listen,
        None,
        *_tls_files(given, is_open=is_open),
        is_open=is_open,
        advertised=_advertised(given["advertise_etcd"]),
    )

    def first_line(credentials: NodeCredentials) -> bytes:
        server = credentials.keys.server
        child = credentials.etcd_port_keys
        if server is None:
            return port_settings.to_line()
        keys = CurveKeys(child.public.decode(), child.secret.decode(), server.public.decode())
        token_key = blake2b(key=server.secret, person=b"etcd tokens", digest_size=32).hexdigest()
        return port_settings._replace(keys=keys, token_key=token_key).to_line()

    warning = f"the etcd port is open: anybody who reaches {listen} can read and write every key"
    return ChildSpec("dkv.etcd.main", first_line, listen, warning if is_open else "")


def _check_apart(listen: Address, settings: Settings) -> None:
    for option, other in (
        ("--listen-peer-address", settings.listen_peer),
        ("--listen-client-address", settings.listen_client),
        ("--metrics-address", settings.metrics),
    ):
        if other is not None and other.port == listen.port:
            hosts = {other.host, listen.host}
            if len(hosts) == 1 or not hosts.isdisjoint(WILDCARD_HOSTS):
                raise Misconfigured(f"--listen-etcd has the port of {option}: choose another one")


def _tls_files(given: dict[str, Any], *, is_open: bool) -> tuple[str, str, str]:
    """The paths of certificate, key and clients' authority; empty if there is none. An open port
    has TLS only if the options ask for it."""
    cert = given["etcd_cert"]
    key = given["etcd_key"]
    client_ca = given["etcd_client_ca"]
    directory: Path | None = given["certs"]
    name = given["name"]
    if (cert is None) != (key is None):
        raise Misconfigured("--etcd-cert and --etcd-key need each other: give both")
    if is_open and client_ca is not None:
        # This looks like etcd's --client-cert-auth, but would not require a certificate.
        option = "--etcd-open" if given["etcd_open"] else "--insecure"
        raise Misconfigured(
            f"--etcd-client-ca cannot be combined with {option}: clients without a certificate "
            f"could still read and write every key. To require authentication, remove {option} and "
            "add each certificate's common name with `dkvctl access user NAME --role ROLE`. "
            "To keep the port open, remove --etcd-client-ca"
        )
    if cert is None and is_open:
        return "", "", ""
    if cert is None:
        if directory is None or not (cert := directory / f"{name}.etcd.crt").exists():
            missing = f", and {cert} does not exist" if cert else ""
            raise CertificateError(
                f"the etcd port of a secured node needs TLS{missing}. Make the files with `dkvctl "
                f"certs etcd --node {name} --host HOST` where the authority's key is, or name "
                "yours with --etcd-cert and --etcd-key. "
                "--etcd-open serves without TLS and users: anybody may then read and write"
            )
        key = directory / f"{name}.etcd.key"
    if client_ca is None and directory is not None and (directory / "etcd-ca.crt").exists():
        client_ca = directory / "etcd-ca.crt"
    return _readable(cert), _readable(key), _readable(client_ca) if client_ca else ""


def _readable(path: Path) -> str:
    with open_input(path):
        if not path.is_file():
            raise Misconfigured(f"{path} is no plain file: the etcd port must read it many times")
    return str(path.absolute())


def _advertised(text: str) -> dict[str, str]:
    found = {}
    for entry in split_addresses(text, "--advertise-etcd") if text.strip() else ():
        name, equals, url = entry.strip().partition("=")
        scheme, _, place = url.partition("://")
        if not equals or name in found or (url and scheme not in ("http", "https")):
            raise Misconfigured(
                f"--advertise-etcd {entry.strip()!r}: name each member once, with its URL, as in "
                "n1=https://10.0.0.1:2379"
            )
        if url:
            url = f"{scheme}://{parse_address(place.removesuffix('/'), '--advertise-etcd')}"
        found[check_name(name, "--advertise-etcd")] = url
    return found

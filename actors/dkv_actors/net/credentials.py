"""Loads the node's certificates and keys, and checks the certificates of clients and other nodes.

Everything from the files is one value (`AllowedKeys`), which a reload replaces as a whole. Ports
and links read the current value when they are created or renewed; the gateway reads it for each
certificate that a client shows.

Expired certificates are refused for clients, and for nodes that are not members yet, but not for
members. A member stays one until the cluster removes it, and a cluster whose certificates all end
on one day must not lose its majority on that day. So a node also starts with an expired
certificate, and logs a warning.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import zmq
from zmq.utils import z85

from dkv.errors import Code
from dkv.messages.messages import PeerList
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.schema import Role
from dkv.security.certificate import CLIENT_ROLES, ROLES, Certificate
from dkv.security.dates import end_in_words
from dkv.security.errors import CertificateError
from dkv.security.identity import Identity, certificates_beside, how_to_renew, load_identity
from dkv.security.trust_file import Trust
from dkv_actors.gateway.pending import ETCD_PORT, Principal
from dkv_actors.net.sockets import KeyPair
from dkv_actors.settings import Settings

_MAX_CLOCK_SKEW_S = 3_600


class AllowedKeys(NamedTuple):
    """The content of the certificate files.

    `peer` and `server` are this node's own keys for the two ports. `peers` maps Curve keys to names
    of nodes with a valid certificate, for the ZAP handler. `by_name` maps names to Curve keys, also
    of expired certificates, for links to members. `clients` checks clients' certificates.

    `certificates` has the name and the text of each node's certificate. `expiries` says when each
    certificate ends (Unix seconds), and `made_s` when the newest one was made. `ignored_files` says
    which files could not be used, and why."""

    peer: KeyPair | None
    server: KeyPair | None
    peers: dict[bytes, str]
    by_name: dict[str, bytes]
    authority: bytes
    clients: Trust | None
    expiries: dict[str, int]
    certificates: tuple[tuple[str, bytes], ...] = ()
    newest_issued_s: int = 0
    ignored_files: tuple[str, ...] = ()

    def allowed_peer_keys(self, peer_list: PeerList) -> dict[bytes, str]:
        """The keys that may connect to the peer port: those of members, and of other nodes with a
        valid certificate."""
        return {key: name for name, _peer, key, _client in peer_list.members if key} | self.peers


_NO_KEYS = AllowedKeys(None, None, {}, {}, b"", None, {})


class NodeCredentials:
    """The node's credentials. `keys` is their current value. `child` is the key of its etcd
    port, which only this process knows and admits."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.etcd_port_keys = KeyPair(*zmq.curve_keypair())
        self._polled_versions = self._loaded_versions = self._stat_files()
        self.keys = self._load()

    def reload(self) -> None:
        """Read the files again. If that raises `CertificateError`, the old value stays."""
        self.keys = self._load()

    def have_files_changed(self) -> bool:
        """Whether the files are others than were last read, and the same as at the call before: a
        copy that is under way is not read. It opens no file, so it may be called every second."""
        before = self._polled_versions
        self._polled_versions = self._stat_files()
        return before == self._polled_versions != self._loaded_versions

    def _stat_files(self) -> dict[Path, tuple[int, ...]]:
        """What changes if a file is written or replaced, or a link on the way to it is."""
        files = self._settings.files
        versions: dict[Path, tuple[int, ...]] = {}
        if files is not None:
            with suppress(OSError):  # `_load` says what is wrong
                for path in sorted({*files, *files.peer_cert.parent.glob("*.cert")}):
                    with suppress(OSError):
                        status = path.stat()
                        versions[path] = status.st_ino, status.st_size, status.st_ctime_ns
        return versions

    def use_renewed(self) -> None:
        """Read the files again, and use certificates that were renewed for the same keys. Raises
        `CertificateError` if the keys differ: new keys end connections, so only `reload` uses
        them. The certificate of a further node is no such change."""
        old = self.keys
        found = self._load()
        is_rekeyed = any(old.by_name.get(name, key) != key for name, key in found.by_name.items())
        if is_rekeyed or (found.peer, found.server) != (old.peer, old.server):
            raise CertificateError(
                "the files contain other keys than this node uses: send SIGHUP to use them"
            )
        # A file that is missing or half written now may come back with another key.
        self.keys = found._replace(by_name=old.by_name | found.by_name)

    def warnings(self, now_s: int) -> str:
        """What an operator must know about the certificates, as a log line; empty if all is
        well."""
        files = self._settings.files
        keys = self.keys
        if files is None:
            return ""
        expiries = ((what, end_in_words(at, now_s)) for what, at in keys.expiries.items())
        found = [f"the certificate {what} {message}" for what, message in expiries if message]
        if found:
            found[-1] += f": {how_to_renew(files.peer_cert.parent)}"
        late_s = keys.newest_issued_s - now_s
        if late_s > _MAX_CLOCK_SKEW_S:
            found.append(
                f"this machine's clock is at least {late_s // 3_600} h late (a certificate here is "
                "newer): set the clock; until then clients with expired certificates may get in"
            )
        return "; ".join((*found, *(f"file ignored: {message}" for message in keys.ignored_files)))

    @property
    def is_secure(self) -> bool:
        return self.keys.clients is not None

    def peer_keys(self) -> KeyPair | None:
        return self.keys.peer

    def server_keys(self) -> KeyPair | None:
        return self.keys.server

    def verify(self, text: bytes, user_id: str, wall_s: int) -> Principal:
        """See `dkv_actors.gateway.admission.Verifier`."""
        if user_id == self.etcd_port_keys.public.decode():
            return ETCD_PORT
        certificate = self._read_certificate(text, "your certificate", wall_s, ROLES)
        if z85.encode(certificate.curve_key).decode() != user_id:
            message = "your certificate is not for this connection's key"
            raise InvalidRequestError(Code.CERTIFICATE_REFUSED, message)
        if certificate.role == "node":
            name = certificate.name
            key = certificate.curve_key
            return Principal(
                name, Role.GUEST, certificate.not_after, True, key, text, certificate.serial
            )
        if certificate.role not in CLIENT_ROLES:
            message = (
                f"a {certificate.role} certificate is not for clients: use a client's certificate"
            )
            raise InvalidRequestError(Code.CERTIFICATE_REFUSED, message)
        role = Role[certificate.role.upper()]
        key = certificate.curve_key
        serial = certificate.serial
        return Principal(certificate.name, role, certificate.not_after, key=key, serial=serial)

    def read_member(self, text: bytes, name: str, wall_s: int) -> bytes:
        """The Curve key in the certificate of member `name`. Raises `InvalidRequestError` if it is not
        valid."""
        certificate = self._read_certificate(text, "the certificate", wall_s, ("node",))
        if certificate.name != name:
            message = f"the certificate is {certificate.name}'s, not {name}'s"
            raise InvalidRequestError(Code.CERTIFICATE_REFUSED, message)
        return certificate.curve_key

    def _read_certificate(self, text: bytes, description: str, wall_s: int, roles: tuple[str, ...]) -> Certificate:
        assert self.keys.clients is not None
        try:
            return self.keys.clients.read(text, description, wall_s, roles)
        except CertificateError as error:
            raise InvalidRequestError(error.code, str(error)) from error

    def _load(self) -> AllowedKeys:
        files = self._settings.files
        if files is None:
            return _NO_KEYS
        self._loaded_versions = self._stat_files()  # first, so that no later change is missed
        node = load_identity(
            files.peer_cert, files.peer_key, files.peer_trust, None, roles=("node",)
        )
        if node.certificate.name != self._settings.name:
            raise CertificateError(
                f"{files.peer_cert} is the certificate of {node.certificate.name}, and this node "
                f"is {self._settings.name}: check --name and --certs"
            )
        server = load_identity(
            files.server_cert, files.server_key, files.trust, None, roles=("server",)
        )
        node_certs, ignored_files = certificates_beside(files.peer_cert.parent, node.trust)
        node_certs[node.certificate.name] = node.certificate
        expiries = {str(files.peer_cert): node.certificate.not_after}
        expiries[str(files.server_cert)] = server.certificate.not_after
        expiries |= {f"of {name}": cert.not_after for name, cert in node_certs.items()}
        del expiries[f"of {node.certificate.name}"]
        expiries["of the authority"] = server.trust.not_after
        return AllowedKeys(
            _encode_key_pair(node),
            _encode_key_pair(server),
            {cert.curve_key: name for name, cert in node_certs.items() if cert.is_valid(int(time.time()))},
            {name: cert.curve_key for name, cert in node_certs.items()},
            node.trust.authority,
            server.trust,
            expiries,
            tuple((name, cert.text) for name, cert in node_certs.items()),
            max(cert.serial for cert in (server.certificate, *node_certs.values())) // 1_000,
            tuple(ignored_files),
        )


def _encode_key_pair(identity: Identity) -> KeyPair:
    return KeyPair(z85.encode(identity.pair.public), z85.encode(identity.pair.secret))

"""Loads the node's certificates and keys, and verifies those of clients and other nodes.

The contents of all files form one `LoadedCredentials` value, which a reload replaces atomically.
Sockets read it when they bind or connect. It is also read whenever a client authenticates.

Expired certificates are rejected for clients and for nodes that are not yet members, but accepted
for members: a cluster whose certificates all expire on the same day must not lose its quorum. For
the same reason, a node with an expired certificate still starts, and logs a warning.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import zmq
from zmq.utils import z85

from dkv._errors import Code
from dkv._host.files import FileVersion
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.schema import BuiltInRole
from dkv._security.certificate import CLIENT_ROLES, ROLES, Certificate, read_certificate
from dkv._security.errors import CertificateError
from dkv._security.expiry import describe_expiry
from dkv._security.identity import Identity, load_identity, load_node_certificates, renewal_hint
from dkv._security.trust_file import Trust
from dkv_actors.core.messages.messages import CertificatesLoaded, MemberCertificate, PeerList
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL, Principal
from dkv_actors.runtime.net.sockets import KeyPair
from dkv_actors.runtime.settings import Settings

_MAX_CLOCK_SKEW_S = 3_600
_CA_LABEL = "cluster-ca"


class LoadedCredentials(NamedTuple):
    """The contents of the certificate files. All fields are None or empty in insecure mode.

    Attributes:
        peer: This node's keys for the peer port.
        server: This node's keys for the client port.
        node_certificate: The certificate of `peer`.
        server_certificate: The certificate of `server`.
        peer_trust: Verifies the members' certificates.
        client_trust: Verifies client certificates.
        peers: The names of nodes with a valid certificate, by public key, for the ZAP handler.
        public: What the actors need to know. It includes expired node certificates.
        expiries: When each certificate expires, in Unix seconds, by its description in warnings.
        newest_issued_s: When the newest certificate was issued, in Unix seconds.
        ignored_files: An explanation for each file that could not be used.
    """

    peer: KeyPair | None = None
    server: KeyPair | None = None
    node_certificate: Certificate | None = None
    server_certificate: Certificate | None = None
    peer_trust: Trust | None = None
    client_trust: Trust | None = None
    peers: Mapping[bytes, str] = frozendict()
    public: CertificatesLoaded = CertificatesLoaded()
    expiries: Mapping[str, int] = frozendict()
    newest_issued_s: int = 0
    ignored_files: tuple[str, ...] = ()

    @property
    def trust_domain(self) -> bytes:
        """The id of the members' CA directory, which is part of the cluster's identity."""
        return self.peer_trust.domain if self.peer_trust else b""

    def allowed_peer_keys(self, peer_list: PeerList) -> dict[bytes, str]:
        """Return the names, by key, of all members and all other nodes with a valid certificate."""
        members = {key: name for name, keys in peer_list.keys.items() for key in keys}
        return {**members, **self.peers}


class NodeCredentials:
    """The node's reloadable credentials.

    Attributes:
        keys: The current contents of the certificate files.
        etcd_port_keys: The keys with which the etcd port connects. They are generated at startup,
            and no other node accepts them.

    Raises:
        CertificateError: The files are missing, invalid, or belong to another node.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.etcd_port_keys = KeyPair(*zmq.curve_keypair())
        self._loaded_versions = self._stat_files()
        self._polled_versions = self._loaded_versions
        self.keys = self._load()

    def reload(self) -> None:
        """Read the files again.

        Raises:
            CertificateError: The files are unusable, or do not succeed the loaded ones. The
                previous keys remain in effect.
        """
        files = self._settings.files
        if files is None:
            return
        old = self.keys
        new = self._load()
        _check_next_trust(old.peer_trust, new.peer_trust, files.peer_trust)
        _check_next_trust(old.client_trust, new.client_trust, files.trust)
        _check_next_key(old.node_certificate, new.node_certificate, files.peer_cert)
        _check_next_key(old.server_certificate, new.server_certificate, files.server_cert)
        assert new.server_certificate is not None
        assert new.client_trust is not None
        is_pinned = new.server_certificate.curve_key in new.client_trust.server_keys
        if new.server != old.server and not is_pinned:
            raise CertificateError(
                f"clients would reject the new key of {files.server_cert}, because {files.trust} "
                "does not list it; copy the current trust file"
            )
        self.keys = new

    def have_files_changed(self) -> bool:
        """Return whether the files have changed since loading, but not since the previous call.

        The second condition avoids reading files that are still being copied. No file is opened, so
        this is cheap enough to call every second.
        """
        before = self._polled_versions
        self._polled_versions = self._stat_files()
        is_stable = self._polled_versions == before
        return is_stable and self._polled_versions != self._loaded_versions

    def _stat_files(self) -> dict[Path, FileVersion]:
        files = self._settings.files
        versions: dict[Path, FileVersion] = {}
        if files is not None:
            with suppress(OSError):  # `_load` reports unreadable files.
                for path in sorted({*files, *files.peer_cert.parent.glob("*.cert")}):
                    with suppress(OSError):
                        status = path.stat()
                        versions[path] = FileVersion.from_stat(status)
        return versions

    def warnings(self, now_s: int) -> str:
        """Return a log message about expiry, clock skew and ignored files, or "" if all is well."""
        files = self._settings.files
        keys = self.keys
        if files is None:
            return ""
        expiries = (
            (description, describe_expiry(expiry_s, now_s))
            for description, expiry_s in keys.expiries.items()
        )
        warnings = [
            f"{_describe_certificate(description)} {message}"
            for description, message in expiries
            if message
        ]
        if warnings:
            warnings[-1] += f"; {renewal_hint(files.peer_cert.parent)}"
        late_s = keys.newest_issued_s - now_s
        if late_s > _MAX_CLOCK_SKEW_S:
            warnings.append(
                f"the system clock is at least {late_s // 3_600}h behind the issue time of the "
                "newest certificate, so expired client certificates may be accepted; correct the "
                "clock"
            )
        return "; ".join(
            (
                *warnings,
                *(f"ignoring certificate file: {message}" for message in keys.ignored_files),
            )
        )

    @property
    def is_secure(self) -> bool:
        """Whether the node uses certificates."""
        return self.keys.client_trust is not None

    def peer_keys(self) -> KeyPair | None:
        """Return the current keys of the peer port, or None in insecure mode."""
        return self.keys.peer

    def server_keys(self) -> KeyPair | None:
        """Return the current keys of the client port, or None in insecure mode."""
        return self.keys.server

    def verify(self, text: bytes, user_id: str, wall_s: int) -> Principal:
        """Authenticate a client.

        Args:
            text: The certificate that the client has presented.
            user_id: The Z85-encoded public key of the client's connection.
            wall_s: The current Unix time.

        Returns:
            The client's identity and role.

        Raises:
            InvalidRequestError: The certificate is invalid, or is for another key or purpose.
        """
        if user_id == self.etcd_port_keys.public.decode():
            return ETCD_PORT_PRINCIPAL
        certificate = self._read_certificate(text, "the client certificate", wall_s, ROLES)
        if z85.encode(certificate.curve_key).decode() != user_id:
            message = "the client certificate does not match the key used for this connection"
            raise InvalidRequestError(Code.CERTIFICATE_REFUSED, message)
        # A node connects as a client only to join the cluster, so it gets no client role.
        if certificate.role == "node":
            name = certificate.name
            key = certificate.curve_key
            return Principal(
                name,
                BuiltInRole.NONE,
                certificate.not_after,
                True,
                key,
                text,
                certificate.serial,
                issuer=certificate.issuer,
            )
        if certificate.role not in CLIENT_ROLES:
            message = (
                f"a certificate with role {certificate.role} cannot be used as a client "
                "certificate; create one with `dkvctl certs client NAME`"
            )
            raise InvalidRequestError(Code.CERTIFICATE_REFUSED, message)
        role = BuiltInRole.from_label(certificate.role)
        key = certificate.curve_key
        serial = certificate.serial
        return Principal(
            certificate.name,
            role,
            certificate.not_after,
            key=key,
            serial=serial,
            issuer=certificate.issuer,
        )

    def verify_member(self, text: bytes, name: str, wall_s: int) -> bytes:
        """Verify the certificate `text` of member `name` at Unix time `wall_s`, and return its key.

        Raises:
            InvalidRequestError: The certificate is invalid or belongs to another node.
        """
        certificate = self._read_certificate(text, "the certificate", wall_s, ("node",))
        if certificate.name != name:
            message = f"the certificate was issued to node {certificate.name}, not {name}"
            raise InvalidRequestError(Code.CERTIFICATE_REFUSED, message)
        return certificate.curve_key

    def is_trusted_peer(self, text: bytes) -> bool:
        """Return whether a currently trusted CA has signed a member's certificate."""
        assert self.keys.peer_trust is not None
        return _is_signed(text, tuple(self.keys.peer_trust.authority_keys))

    def _read_certificate(
        self, text: bytes, description: str, wall_s: int, roles: tuple[str, ...]
    ) -> Certificate:
        assert self.keys.client_trust is not None
        try:
            return self.keys.client_trust.verify_certificate(text, description, wall_s, roles)
        except CertificateError as error:
            raise InvalidRequestError(error.code, str(error)) from error

    def _load(self) -> LoadedCredentials:
        files = self._settings.files
        if files is None:
            return LoadedCredentials()
        self._loaded_versions = self._stat_files()  # Before reading, so that no change is missed.
        # Load the certificate with its key pair, and verify it against the CA in the trust file.
        node = load_identity(
            files.peer_cert, files.peer_key, files.peer_trust, None, roles=("node",)
        )
        if node.certificate.name != self._settings.name:
            raise CertificateError(
                f"certificate {files.peer_cert} was issued to node {node.certificate.name}, but "
                f"this node is {self._settings.name}; check --name and --certs"
            )
        server = load_identity(
            files.server_cert, files.server_key, files.trust, None, roles=("server",)
        )
        node_certs, ignored_files = load_node_certificates(files.peer_cert.parent, node.trust)
        node_certs[node.certificate.name] = node.certificate
        expiries = {str(files.peer_cert): node.certificate.not_after}
        expiries[str(files.server_cert)] = server.certificate.not_after
        expiries |= {f"peer:{name}": cert.not_after for name, cert in node_certs.items()}
        del expiries[f"peer:{node.certificate.name}"]
        expiries[_CA_LABEL] = min(ca.not_after for ca in server.trust.authorities)
        now_s = int(time.time())
        # A certificate's serial number is its time of issue in Unix milliseconds.
        newest_serial = max(cert.serial for cert in (server.certificate, *node_certs.values()))
        certificates = (*node_certs.values(), *node.trust.node_certificates)
        return LoadedCredentials(
            peer=_encode_key_pair(node),
            server=_encode_key_pair(server),
            node_certificate=node.certificate,
            server_certificate=server.certificate,
            peer_trust=node.trust,
            client_trust=server.trust,
            peers={cert.curve_key: cert.name for cert in certificates if cert.is_valid(now_s)},
            public=CertificatesLoaded(
                tuple(
                    MemberCertificate(cert.name, cert.curve_key, cert.text) for cert in certificates
                ),
                server.text,
                tuple(server.trust.authority_keys),
            ),
            expiries=expiries,
            newest_issued_s=newest_serial // 1_000,
            ignored_files=tuple(ignored_files),
        )


def _check_next_trust(old: Trust | None, new: Trust | None, path: Path) -> None:
    """Refuse a trust file that would cut off this node or its clients, or bring back an old CA."""
    assert old is not None
    assert new is not None
    if new.domain != old.domain:
        raise CertificateError(f"{path} comes from a different CA directory; copy this cluster's")
    expiries = {authority.key: authority.not_after for authority in old.authorities}
    undoes_renewal = any(ca.not_after < expiries.get(ca.key, 0) for ca in new.authorities)
    if new.generation < old.generation or undoes_renewal:
        raise CertificateError(f"{path} is older than the loaded trust file; copy the current one")
    if set(new.authority_keys).isdisjoint(old.authority_keys):
        raise CertificateError(
            f"{path} has no CA in common with the loaded trust file; if this node has missed a CA "
            "rotation, restart it"
        )
    if _has_forked(old, new):
        raise CertificateError(
            f"{path} does not succeed the loaded trust file, so it comes from an outdated copy of "
            "the CA directory; use the directory that the loaded file came from"
        )


def _has_forked(old: Trust, new: Trust) -> bool:
    """Return whether no steps of one CA directory lead from `old` to a `new` with a common CA."""
    if new.generation > old.generation:
        return old.authority_keys[0] not in new.authority_keys  # A rotation retires the older CA.
    # Within a generation, the CAs are fixed, and no server key is removed.
    has_lost_key = not set(old.server_keys) <= set(new.server_keys)
    return new.authority_keys != old.authority_keys or has_lost_key


def _check_next_key(old: Certificate | None, new: Certificate | None, path: Path) -> None:
    """Refuse to return to an earlier key, which the other side may no longer accept."""
    assert old is not None
    assert new is not None
    if new.curve_key != old.curve_key and new.serial < old.serial:
        raise CertificateError(
            f"{path} is for an older key than the loaded one; copy the current certificate and key"
        )


@lru_cache(maxsize=256)
def _is_signed(text: bytes, authorities: tuple[bytes, ...]) -> bool:
    try:
        read_certificate(text, authorities)
    except CertificateError:
        return False
    return True


def _describe_certificate(label: str) -> str:
    """Name a certificate, given its key in `expiries`. The keys are stable metric labels."""
    return "the CA certificate" if label == _CA_LABEL else f"the certificate {label}"


def _encode_key_pair(identity: Identity) -> KeyPair:
    return KeyPair(z85.encode(identity.pair.public), z85.encode(identity.pair.secret))

"""TLS for the etcd API, with certificates that are reloaded when their files change."""

import logging
import re
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from dkv._limits import KIB, MAX_NAME_BYTES, MIB
from dkv._protocol.status import CertificateInfo
from dkv._security.errors import CertificateError
from dkv._security.expiry import describe_expiry
from dkv._security.files import read_file

logger = logging.getLogger(__name__)

_RECORD_BYTES = 16 * KIB
_DKV_AUTHORITY_NAME = re.compile(r"dkv authority ([0-9a-f]{16})")
# OpenSSL's X509_V_ERR_* codes, for which the ssl module has no constants.
_NOT_YET_VALID = 9
_EXPIRED = 10
_INVALID_PURPOSE = 26
_UNTRUSTED_ISSUER = (2, 7, 18, 19, 20, 21)


class _ReloadableContext(ssl.SSLContext):
    """Delegates each new connection to the context `current`.

    An `SSLContext` cannot drop a trusted CA or its cached sessions, so a reload replaces it.
    """

    current: ssl.SSLContext

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*arguments, **options)


class ServerTls:
    """The server's TLS configuration.

    Args:
        cert: The server certificate, optionally followed by its chain.
        key: The certificate's private key.
        client_ca: The CA bundle for client certificates, or None to request none.
        requires_client_cert: Whether to refuse clients without a certificate from `client_ca`.
            Otherwise they may connect, and log in with a password.

    Attributes:
        context: The context to pass to `TlsSession`.
        certificates: The server certificate and the client CAs that are in use.

    Raises:
        CertificateError: A file is unreadable or invalid.
    """

    def __init__(
        self, cert: Path, key: Path, client_ca: Path | None, *, requires_client_cert: bool = False
    ) -> None:
        self._verify_mode = ssl.CERT_REQUIRED if requires_client_cert else ssl.CERT_OPTIONAL
        self._cert = cert
        self._key = key
        self._client_ca = client_ca
        self.context = _ReloadableContext(ssl.PROTOCOL_TLS_SERVER)
        self._use(self._read())
        self._last_error = ""
        self._last_warning = ""

    def refresh(self, on_ca_removed: Callable[[set[str]], None] = lambda _names: None) -> None:
        """Use the files for new connections, if they have changed and are valid.

        Args:
            on_ca_removed: Called if a client CA is no longer trusted, with the common names of the
                CAs whose clients are certainly unaffected.
        """
        try:
            contents = self._read()
            if contents != self._file_contents:
                previous = self._authorities
                self._use(contents)
                logger.info("reloaded the TLS certificate %s", self._cert)
                removed = _find_removed(previous, self._authorities)
                # If the previous file could not be parsed, any CA may have been removed.
                if removed or (self._client_ca and not previous):
                    on_ca_removed({_common_name(ca.subject) for ca in self._authorities} - removed)
            self._last_error = ""
        except CertificateError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                logger.warning("cannot reload the TLS files, keeping the current ones: %s", error)

    def warn_if_expiring(self, now_s: int) -> None:
        """Warn if a certificate in the chain expires soon.

        A warning is logged only when its text changes. The text includes the number of days left,
        so that happens once a day.
        """
        expiry = describe_expiry(min(map(_expiry_s, self._chain)), now_s) if self._chain else None
        warning = f"the X.509 certificate {self._cert} {expiry}" if expiry else ""
        if warning and warning != self._last_warning:
            logger.warning("%s; renew it with `dkvctl certs etcd` or your own CA", warning)
        self._last_warning = warning

    def _read(self) -> dict[Path, bytes]:
        paths = (self._cert, self._key, self._client_ca)
        return {path: read_file(path, max_bytes=MIB) for path in paths if path}

    def _use(self, contents: dict[Path, bytes]) -> None:
        self.context.current = self._load()
        self._file_contents: dict[Path, bytes] = contents
        self._chain: list[x509.Certificate] = _parse(contents[self._cert])
        self._authorities: list[x509.Certificate] = (
            _parse(contents[self._client_ca]) if self._client_ca else []
        )
        self.certificates = tuple(_describe(self._chain, self._authorities))

    def _load(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        # A proxy that offers both versions may carry gRPC, which needs HTTP/2.
        context.set_alpn_protocols(["h2", "http/1.1"])
        try:
            # The empty password keeps OpenSSL from prompting for one.
            context.load_cert_chain(self._cert, self._key, password=b"")
        except OSError as error:
            raise CertificateError(
                f"cannot load the TLS certificate {self._cert} with key {self._key}: "
                f"{_describe_error(error)}. Both must be PEM files without a passphrase; "
                "create them with `dkvctl certs etcd`"
            ) from error
        if self._client_ca:
            context.verify_mode = self._verify_mode
            # Allow an intermediate CA as the trust anchor.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            try:
                context.load_verify_locations(self._client_ca)
            except OSError as error:
                raise CertificateError(
                    f"cannot load the client CA {self._client_ca}: {_describe_error(error)}. "
                    "It must be a PEM certificate, such as etcd-ca.crt from `dkvctl certs etcd`"
                ) from error
        return context


class TlsSession:
    """The server's side of one TLS connection, without I/O. Its methods raise `ssl.SSLError`.

    The server limits each user's CPU time and memory, so it must control when input is processed.
    asyncio's own TLS does not allow that: it runs the handshake and decrypts as soon as bytes
    arrive, and buffers 256 KiB even for a paused connection.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def receive(self, records: bytes) -> None:
        """Buffer encrypted bytes from the client."""
        self._incoming.write(records)

    def has_input(self) -> bool:
        """Whether `read` can make progress without a further `receive`."""
        return bool(self._incoming.pending or self._ssl.pending())

    def do_handshake(self) -> bool:
        """Continue the handshake, and return whether it is complete."""
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def peer_certificate(self) -> dict[str, Any] | None:
        """Return the client's verified certificate, if it sent one."""
        return self._ssl.getpeercert() or None

    def read(self, size: int) -> bytes:
        """Return up to `size` decrypted bytes, or none if a record is incomplete.

        Raises:
            EOFError: The client has closed the session.
        """
        try:
            data = self._ssl.read(size)
        except ssl.SSLWantReadError:
            return b""
        if not data:
            raise EOFError
        return data

    def encrypt(self, data: bytes | bytearray) -> bytes:
        """Return the TLS records for `data`."""
        records = []
        # Encrypt one record at a time, because OpenSSL's buffers never shrink.
        for start in range(0, len(data), _RECORD_BYTES):
            self._ssl.write(data[start : start + _RECORD_BYTES])
            records.append(self.take_output())
        return b"".join(records)

    def take_output(self) -> bytes:
        """Return the records that must be sent, such as those of the handshake."""
        return self._outgoing.read()

    def close(self) -> None:
        """Add the closing alert to the output, without waiting for the client's."""
        with suppress(ssl.SSLError):
            self._ssl.unwrap()


def describe_handshake_error(error: ssl.SSLError) -> str:
    """Return why a client's handshake failed, with the remedy if one is known."""
    if isinstance(error, ssl.SSLCertVerificationError):
        problem = f"the client certificate was rejected ({error.verify_message})"
        if error.verify_code == _NOT_YET_VALID:
            return f"{problem}; check the clocks of this node and the machine that issued it"
        if error.verify_code == _EXPIRED:
            return f"{problem}; renew it with `dkvctl certs renew` or your external CA"
        if error.verify_code == _INVALID_PURPOSE:
            return f"{problem}; use a user's certificate, not a node's"
        if error.verify_code in _UNTRUSTED_ISSUER:
            return f"{problem}; use one from the CA in this node's etcd-ca.crt or --etcd-client-ca"
        return problem
    reason = _describe_error(error)
    if "alert" in reason and ("certificate" in reason or "unknown ca" in reason):
        return (
            f"the client rejected this node's certificate ({reason}); check the client's --cacert "
            "and clock, and that the certificate has not expired and lists the endpoint's host"
        )
    if reason == "peer did not return a certificate":
        return "the client sent no certificate; --etcd-client-cert-auth requires one"
    if reason in ("wrong version number", "http request"):
        return "the client is not using TLS; use an https:// endpoint"
    return reason


def issuer_name(certificate: Mapping[str, Any]) -> str:
    """Return the common name of the issuer, given a result of `getpeercert`."""
    parts = (part for group in certificate["issuer"] for part in group)
    return ",".join(value for kind, value in parts if kind == "commonName")


def authority_fingerprint(name: str) -> str:
    """Return the fingerprint in the common name of a dkv CA, or "" for an external CA."""
    match = _DKV_AUTHORITY_NAME.fullmatch(name)
    return match[1] if match else ""


def printable_name(name: str) -> str:
    """Escape and truncate a common name, into which an external CA may put any text."""
    return ascii(name)[1:-1][:MAX_NAME_BYTES]


def _parse(pem: bytes) -> list[x509.Certificate]:
    """Return the certificates in a file, or none if only the more lenient OpenSSL can read it."""
    with suppress(ValueError, TypeError, x509.InvalidVersion, UnsupportedAlgorithm):
        certificates = x509.load_pem_x509_certificates(pem)
        for certificate in certificates:  # These fields are parsed lazily.
            _ = certificate.subject, certificate.issuer, certificate.public_key()
        return certificates
    return []


def _find_removed(old: list[x509.Certificate], new: list[x509.Certificate]) -> set[str]:
    """Return the common names of the CAs that only `old` has. A renewed CA is the same CA."""
    remaining = [(ca.subject, ca.public_key()) for ca in new]
    return {
        _common_name(ca.subject) for ca in old if (ca.subject, ca.public_key()) not in remaining
    }


def _describe(
    chain: list[x509.Certificate], authorities: list[x509.Certificate]
) -> Iterator[CertificateInfo]:
    if chain:
        issuer = authority_fingerprint(_common_name(chain[0].issuer))
        yield CertificateInfo("etcd-server", "", issuer, min(map(_expiry_s, chain)) * 1_000)
    external = []
    for authority in sorted(authorities, key=lambda ca: ca.not_valid_before_utc, reverse=True):
        if issuer := authority_fingerprint(_common_name(authority.subject)):
            yield CertificateInfo("etcd-ca", "", issuer, _expiry_s(authority) * 1_000)
        else:
            external.append(authority)
    if external:  # A bundle may hold hundreds of CAs, so report only the first to expire.
        first = min(external, key=_expiry_s)
        name = printable_name(_common_name(first.subject))
        yield CertificateInfo("etcd-ca", name, "", _expiry_s(first) * 1_000)


def _common_name(name: x509.Name) -> str:
    parts = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return ",".join(str(part.value) for part in parts)


def _expiry_s(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp())


def _describe_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        return (error.reason or "cannot be parsed").lower().replace("_", " ")
    return error.strerror or "cannot be read"

"""TLS for the etcd API, with certificates that are reloaded when their files change."""

import asyncio
import logging
import ssl
import time
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from cryptography import x509

from dkv.limits import MIB
from dkv.security.dates import describe_expiry
from dkv.security.errors import CertificateError
from dkv.security.files import read_file

logger = logging.getLogger(__name__)

_RELOAD_INTERVAL_S = 1.0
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
        self._file_contents = self._read()
        self.context.current = self._load()
        self._last_error = ""
        self._expiry_times = _parse_expiry_times(self._file_contents[cert])
        self._last_warning = ""

    async def reload_forever(self) -> None:
        """Reload changed files and warn about expiry, until cancelled."""
        while True:
            self.warn_if_expiring(int(time.time()))
            await asyncio.sleep(_RELOAD_INTERVAL_S)
            self.refresh()

    def refresh(self) -> None:
        """Use the files for new connections, if they have changed and are valid."""
        try:
            content = self._read()
            if content != self._file_contents:
                self.context.current = self._load()
                self._file_contents = content
                self._expiry_times = _parse_expiry_times(content[self._cert])
                logger.info("reloaded the TLS certificate %s", self._cert)
            self._last_error = ""
        except CertificateError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                logger.warning("cannot reload the TLS files, keeping the current ones: %s", error)

    def expiries(self) -> dict[str, int]:
        """Return the earliest expiry time in each file in use, in Unix seconds, by metric label."""
        times = {"etcd-server": self._expiry_times}
        if self._client_ca:
            times["etcd-client-ca"] = _parse_expiry_times(self._file_contents[self._client_ca])
        return {label: min(values) for label, values in times.items() if values}

    def warn_if_expiring(self, now_s: int) -> None:
        """Warn if a certificate in the chain expires soon.

        A warning is logged only when its text changes. The text includes the number of days left,
        so that happens once a day.
        """
        expiry = describe_expiry(min(self._expiry_times), now_s) if self._expiry_times else None
        warning = f"the X.509 certificate {self._cert} {expiry}" if expiry else ""
        if warning and warning != self._last_warning:
            logger.warning("%s; renew it with `dkvctl certs etcd` or your own CA", warning)
        self._last_warning = warning

    def _read(self) -> dict[Path, bytes]:
        paths = (self._cert, self._key, self._client_ca)
        return {path: read_file(path, max_bytes=MIB) for path in paths if path}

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
        self._ssl.write(data)
        return self.take_output()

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


@lru_cache(maxsize=2)  # A CA bundle can be large, and `expiries` is called every few seconds.
def _parse_expiry_times(chain: bytes) -> list[int]:
    """Return the expiry times of the certificates in a PEM file, in Unix seconds."""
    with suppress(ValueError, x509.InvalidVersion):  # OpenSSL is more lenient than this parser.
        certificates = x509.load_pem_x509_certificates(chain)
        return [int(certificate.not_valid_after_utc.timestamp()) for certificate in certificates]
    return []


def _describe_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        return (error.reason or "cannot be parsed").lower().replace("_", " ")
    return error.strerror or "cannot be read"

"""TLS for the etcd port, from files that are read again when they change."""

import asyncio
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from cryptography import x509

from dkv.etcd.log import say
from dkv.limits import MIB
from dkv.security.dates import end_in_words
from dkv.security.errors import CertificateError
from dkv.security.files import read_file

_LOOK_S = 1.0


class _Newest(ssl.SSLContext):
    """Gives each new connection to the context `newest`. A context cannot forget an authority, or
    the sessions that it has accepted, so new files need a new one."""

    newest: ssl.SSLContext

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self.newest.wrap_bio(*arguments, **options)


class ServerTls:
    """`context` is for `TlsSession`. `cert` may have a chain. With `client_ca`, a client may
    show a certificate of one of the authorities in that file. Raises `CertificateError`."""

    def __init__(self, cert: Path, key: Path, client_ca: Path | None) -> None:
        self._cert = cert
        self._key = key
        self._client_ca = client_ca
        self.context = _Newest(ssl.PROTOCOL_TLS_SERVER)
        self._loaded = self._read()
        self.context.newest = self._load()
        self._problem = ""
        self._ends = _ends_in(self._loaded[0])
        self._warning = ""

    async def follow(self) -> None:
        while True:
            self.warn_of_end(int(time.time()))
            await asyncio.sleep(_LOOK_S)
            self.refresh()

    def refresh(self) -> None:
        """Use the files for new connections, if they have changed and are good."""
        try:
            content = self._read()
            if content != self._loaded:
                self.context.newest = self._load()
                self._loaded = content
                self._ends = _ends_in(content[0])
                say("info", f"uses the new TLS files ({self._cert})")
            self._problem = ""
        except CertificateError as error:
            if str(error) != self._problem:
                self._problem = str(error)
                say("warning", f"keeps the TLS files that it had: {error}")

    def warn_of_end(self, now_s: int) -> None:
        """Warn if a certificate of the chain ends soon: daily, because the words count days."""
        soon = end_in_words(min(self._ends), now_s) if self._ends else None
        warning = f"the X.509 certificate {self._cert} {soon}" if soon else ""
        if warning and warning != self._warning:
            say("warning", f"{warning}: renew it, with `dkvctl certs etcd` if dkv has made it")
        self._warning = warning

    def _read(self) -> list[bytes]:
        paths = (self._cert, self._key, self._client_ca)
        return [read_file(path, bytes_max=MIB) for path in paths if path]

    def _load(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.set_alpn_protocols(["http/1.1", "h2"])  # gRPC clients offer only h2
        try:
            context.load_cert_chain(self._cert, self._key, password=b"")  # never ask for one
        except OSError as error:
            raise CertificateError(
                f"{self._cert} and {self._key} are not an X.509 certificate and its key, in PEM "
                f"and without a passphrase ({_reason(error)}): `dkvctl certs etcd` makes such files"
            ) from error
        if self._client_ca:
            context.verify_mode = ssl.CERT_OPTIONAL  # a client may have a password instead
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate may be named
            try:
                context.load_verify_locations(self._client_ca)
            except OSError as error:
                raise CertificateError(
                    f"{self._client_ca} is not the X.509 certificate of an authority, in PEM "
                    f"({_reason(error)}): `dkvctl certs etcd` makes etcd-ca.crt"
                ) from error
        return context


class TlsSession:
    """The server's side of one TLS connection, without I/O. Its methods raise `ssl.SSLError`.

    asyncio's own TLS shakes hands and decrypts as soon as bytes arrive, and buffers 256 KiB for a
    paused connection. Neither could be charged to a budget.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def receive(self, records: bytes) -> None:
        self._incoming.write(records)

    def has_input(self) -> bool:
        """Whether `read` can make progress without a further `receive`."""
        return bool(self._incoming.pending or self._ssl.pending())

    def shake_hands(self) -> bool:
        """Continue the handshake, and return whether it is complete."""
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def peer_certificate(self) -> dict[str, Any] | None:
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
        self._ssl.write(data)
        return self.take_output()

    def take_output(self) -> bytes:
        """Return the records that must be sent, such as those of the handshake."""
        return self._outgoing.read()

    def close(self) -> None:
        """Add the closing alert to the output, without waiting for the client's."""
        with suppress(ssl.SSLError):
            self._ssl.unwrap()


def _ends_in(chain: bytes) -> list[int]:
    """When the certificates in a PEM file end, in Unix seconds."""
    with suppress(ValueError, x509.InvalidVersion):  # OpenSSL accepts more than this parser
        certificates = x509.load_pem_x509_certificates(chain)
        return [int(each.not_valid_after_utc.timestamp()) for each in certificates]
    return []


def _reason(error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        return (error.reason or "cannot be parsed").lower().replace("_", " ")
    return error.strerror or "cannot be read"

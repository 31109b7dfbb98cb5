"""Reads the keys of a running etcd at a single revision, for `dkvctl import --from-etcd`.

This uses gRPC, because etcd's JSON gateway may be disabled, and does not authenticate users by
client certificate.
"""

import ssl
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from grpclib.client import Channel, UnaryUnaryMethod
from grpclib.const import Status
from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError

from dkv.errors import DkvError, Misconfigured
from dkv.etcd.proto import etcd_pb2 as pb
from dkv.etcd.proto.methods import METHODS
from dkv.formatting.text import join_sentences
from dkv.protocol.ranges import end_of_prefix
from dkv.tool_errors import AccessDeniedError, PreconditionError, UnreachableError

PAGE_KEYS = 500  # Kubernetes' page size. etcd sends a page as one message, however large.
_DEFAULT_PORT = 2379
_NOTHING_IMPORTED = "No keys were imported"
_AUTH_FAILURES = (Status.INVALID_ARGUMENT, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED)


class EtcdSource(NamedTuple):
    """The etcd to import from.

    Attributes:
        url: http://HOST:PORT or https://HOST:PORT.
        prefix: Only keys with this prefix are read.
        cacert: The CA bundle that verifies etcd's certificate, or None for the system's.
        cert: The client certificate, if any.
        key: The client certificate's private key.
        user: The user to log in as, if any.
        password: The user's password.
        timeout: Timeout in seconds for each page.
    """

    url: str
    prefix: bytes
    cacert: Path | None
    cert: Path | None
    key: Path | None
    user: str | None
    password: str
    timeout: float

    def __repr__(self) -> str:
        return "<EtcdSource>"  # Omits the password, which may also be in the URL.


class EtcdPage(NamedTuple):
    """One page of keys.

    Attributes:
        revision: The revision at which all pages are read.
        total: The number of keys in all pages.
        items: The keys and values of this page.
    """

    revision: int
    total: int
    items: Sequence[pb.KeyValue]


async def read_pages(source: EtcdSource) -> AsyncIterator[EtcdPage]:
    """Read all keys of a source.

    Args:
        source: Where to connect, and which keys to read.

    Yields:
        At least one page, in key order.

    Raises:
        Misconfigured: The URL or the TLS files are unusable.
        AccessDeniedError: etcd rejected the user.
        PreconditionError: etcd compacted the revision that was being read.
        UnreachableError: etcd could not be read for another reason.
    """
    request = pb.RangeRequest(
        key=source.prefix or b"\0", range_end=end_of_prefix(source.prefix) or b"\0", limit=PAGE_KEYS
    )
    total = 0
    try:
        async with _open_channel(source) as channel:
            metadata = await _log_in(channel, source)
            read_range = UnaryUnaryMethod(
                channel, METHODS["KV.Range"].grpc_path, pb.RangeRequest, pb.RangeResponse
            )
            while True:
                response = await read_range(request, metadata=metadata, timeout=source.timeout)
                if not request.revision:
                    request.revision = response.header.revision
                    total = response.count
                yield EtcdPage(request.revision, total, response.kvs)
                if not response.more:
                    return
                request.key = response.kvs[-1].key + b"\0"
    except GRPCError as error:
        raise _translate_grpc_error(source, error, request.revision) from None
    except (OSError, ProtocolError, StreamTerminatedError) as error:
        raise _translate_connection_error(source, error) from None


async def _log_in(channel: Channel, source: EtcdSource) -> dict[str, str]:
    """Log in if the source has a user, and return the gRPC metadata for later calls."""
    if source.user is None:
        return {}
    path = METHODS["Auth.Authenticate"].grpc_path
    authenticate = UnaryUnaryMethod(channel, path, pb.AuthenticateRequest, pb.AuthenticateResponse)
    request = pb.AuthenticateRequest(name=source.user, password=source.password)
    response = await authenticate(request, timeout=source.timeout)
    return {"token": response.token}


class _Channel(Channel):
    def close(self) -> None:
        # A graceful TLS shutdown waits for etcd, and leaks the socket if the loop closes first.
        if self._protocol is not None and self._connected:
            self._protocol.connection._transport.abort()
        super().close()


def _open_channel(source: EtcdSource) -> Channel:
    try:
        url = urlsplit(source.url)
        host = url.hostname
        port = url.port or _DEFAULT_PORT
        is_valid = url.scheme in ("http", "https") and "@" not in source.url
    except ValueError:
        is_valid = False
    if not is_valid or not host:
        # Do not quote the URL, because it may contain a password.
        raise Misconfigured("--from-etcd must be http://HOST:PORT or https://HOST:PORT")
    if url.scheme == "https":
        return _Channel(host, port, ssl=_create_tls_context(source))
    if source.cacert or source.cert:
        raise Misconfigured("--etcd-cacert and --etcd-cert require an https:// URL in --from-etcd")
    return _Channel(host, port)


def _create_tls_context(source: EtcdSource) -> ssl.SSLContext:
    options = "--etcd-cacert"
    try:
        context = ssl.create_default_context(cafile=source.cacert)
        options = "--etcd-cert and --etcd-key"
        if source.cert:
            context.load_cert_chain(source.cert, source.key)
    except OSError as error:
        message = f"cannot load {options}: {error.strerror}; use the same PEM files as for etcdctl"
        raise Misconfigured(message) from None
    context.set_alpn_protocols(["h2"])
    return context


def _translate_grpc_error(source: EtcdSource, error: GRPCError, revision: int) -> DkvError:
    reason = error.message or error.status.name
    if reason.endswith("required revision has been compacted"):
        message = f"etcd compacted revision {revision} while its keys were being read"
        advice = "Retry the import, pausing etcd's compaction if necessary"
        return PreconditionError(join_sentences(message, _NOTHING_IMPORTED, advice))
    message = f"etcd at {source.url} returned an error: {reason}"
    if error.status in _AUTH_FAILURES:
        advice = "Use --etcd-user or --etcd-cert to authenticate as a user who can read these keys"
        return AccessDeniedError(join_sentences(message, _NOTHING_IMPORTED, advice))
    return UnreachableError(join_sentences(message, _NOTHING_IMPORTED))


def _translate_connection_error(source: EtcdSource, error: Exception) -> DkvError:
    if isinstance(error, ssl.SSLCertVerificationError):
        message = f"the certificate of {source.url} is not trusted: {error.verify_message}"
        advice = "Pass etcd's CA with --etcd-cacert, and use a host name listed in the certificate"
        return Misconfigured(join_sentences(message, _NOTHING_IMPORTED, advice))
    if isinstance(error, TimeoutError):
        message = f"etcd at {source.url} did not respond within {source.timeout:g}s"
        return UnreachableError(
            join_sentences(message, _NOTHING_IMPORTED, "Try a longer --timeout")
        )
    advice = "Check the address, the scheme (http or https), and whether etcd requires --etcd-cert"
    message = f"cannot read from etcd at {source.url}: {str(error) or 'the connection was closed'}"
    return UnreachableError(join_sentences(message, _NOTHING_IMPORTED, advice))

"""Reads the keys of a running etcd as of one revision, for `dkvctl import --from-etcd`.

It speaks gRPC, because etcd's JSON gateway may be turned off, and does not take a user from a
client certificate.
"""

import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from grpclib.client import Channel, UnaryUnaryMethod
from grpclib.const import Status
from grpclib.encoding.base import CodecBase
from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError

from dkv.etcd.call import Message
from dkv.etcd.proto.methods import METHODS
from dkv.etcd.transport.protobuf_codec import decode, encode
from dkv.formatting.text import join_sentences
from dkv.protocol.ranges import end_of_prefix
from dkv_cli.exit_codes import CommandError, Exit

PAGE_KEYS = 500  # as in Kubernetes' lists. etcd puts a page into one message, whatever its size
_PORT = 2379
_NOTHING = "Nothing was put"
_REFUSALS = (Status.INVALID_ARGUMENT, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED)


class EtcdSource(NamedTuple):
    """Where etcd is, which keys to read, and as whom. `timeout` is in seconds, for each page."""

    url: str
    prefix: bytes
    cacert: Path | None
    cert: Path | None
    key: Path | None
    user: str | None
    password: str
    timeout: float

    def __repr__(self) -> str:
        return "<EtcdSource>"  # without the password, which may also be in the URL


class EtcdPage(NamedTuple):
    """Some keys as etcd's `KeyValue`, and the number of keys in all pages."""

    revision: int
    total: int
    items: list[Message]


async def read_pages(source: EtcdSource) -> AsyncIterator[EtcdPage]:
    """Yield at least one page. All are of the revision of the first. Raises `Ended`."""
    start = source.prefix or b"\0"
    end = end_of_prefix(source.prefix) or b"\0"
    revision = total = 0
    try:
        async with _channel(source) as channel:
            metadata = {}
            if source.user is not None:
                login = {"name": source.user, "password": source.password}
                reply = await _method(channel, "Auth.Authenticate")(login, timeout=source.timeout)
                metadata["token"] = reply["token"]
            read = _method(channel, "KV.Range")
            while True:
                request = {"key": start, "range_end": end, "limit": PAGE_KEYS, "revision": revision}
                reply = await read(request, metadata=metadata, timeout=source.timeout)
                if not revision:
                    revision = reply["header"]["revision"]
                    total = reply.get("count", 0)
                yield EtcdPage(revision, total, reply.get("kvs", []))
                if not reply.get("more"):
                    return
                start = reply["kvs"][-1]["key"] + b"\0"
    except GRPCError as error:
        raise _refused(source, error, revision) from None
    except (OSError, ProtocolError, StreamTerminatedError) as error:
        raise _unreachable(source, error) from None


class _Codec(CodecBase):
    __content_subtype__ = "proto"

    def encode(self, message: Any, message_type: Any) -> bytes:
        return encode(message_type, message)

    def decode(self, data: bytes, message_type: Any) -> Message:
        return decode(message_type, data)


class _Channel(Channel):
    def close(self) -> None:
        # An orderly end of TLS waits for etcd's answer, but the event loop does not.
        if self._protocol is not None and self._connected:
            self._protocol.connection._transport.abort()
        super().close()


def _method(channel: Channel, name: str) -> UnaryUnaryMethod[Message, Message]:
    method: Any = METHODS[name]  # grpclib expects classes, and gives them only to the codec
    return UnaryUnaryMethod(channel, method.grpc_path, method.request, method.response)


def _channel(source: EtcdSource) -> Channel:
    try:
        url = urlsplit(source.url)
        host = url.hostname
        port = url.port or _PORT
        is_valid = url.scheme in ("http", "https") and "@" not in source.url
    except ValueError:
        is_valid = False
    if not is_valid or not host:  # the URL is not repeated, because it may hold a password
        raise CommandError("--from-etcd needs http://HOST:PORT or https://HOST:PORT", Exit.USAGE)
    if url.scheme == "https":
        return _Channel(host, port, ssl=_tls(source), codec=_Codec())
    if source.cacert or source.cert:
        raise CommandError("--etcd-cacert and --etcd-cert need a URL with https://", Exit.USAGE)
    return _Channel(host, port, codec=_Codec())


def _tls(source: EtcdSource) -> ssl.SSLContext:
    options = "--etcd-cacert"
    try:
        context = ssl.create_default_context(cafile=source.cacert)
        options = "--etcd-cert and --etcd-key"
        if source.cert:
            context.load_cert_chain(source.cert, source.key)
    except OSError as error:
        message = f"{options} cannot be used ({error.strerror}): give the files that etcdctl takes"
        raise CommandError(message, Exit.USAGE) from None
    context.set_alpn_protocols(["h2"])
    return context


def _refused(source: EtcdSource, error: GRPCError, revision: int) -> CommandError:
    said = error.message or error.status.name
    if said.endswith("required revision has been compacted"):
        message = f"etcd compacted revision {revision} while its keys were being read"
        advice = "Import again, or pause etcd's compaction first"
        return CommandError(join_sentences(message, _NOTHING, advice), Exit.UNMET)
    message = f"{source.url} answered: {said}"
    if error.status in _REFUSALS:
        advice = "Name a user who may read these keys, with --etcd-user or --etcd-cert"
        return CommandError(join_sentences(message, _NOTHING, advice), Exit.DENIED)
    return CommandError(join_sentences(message, _NOTHING), Exit.UNAVAILABLE)


def _unreachable(source: EtcdSource, error: Exception) -> CommandError:
    if isinstance(error, ssl.SSLCertVerificationError):
        message = f"the certificate of {source.url} is not trusted: {error.verify_message}"
        advice = "Give its authority with --etcd-cacert, and use a host that it names"
        return CommandError(join_sentences(message, _NOTHING, advice), Exit.USAGE)
    if isinstance(error, TimeoutError):
        message = f"{source.url} did not answer within {source.timeout:g} s"
        return CommandError(
            join_sentences(message, _NOTHING, "Try a longer --timeout"), Exit.UNAVAILABLE
        )
    advice = "Check the address, http or https, and whether etcd demands --etcd-cert"
    message = f"{source.url} cannot be read: {str(error) or 'the connection was closed'}"
    return CommandError(join_sentences(message, _NOTHING, advice), Exit.UNAVAILABLE)

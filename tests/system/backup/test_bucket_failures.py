"""How the clients of all three clouds handle a server that fails in scripted ways."""

import json
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random

import pytest

from dkv._errors import Misconfigured
from dkv_services.backup.bucket_store import BucketStore
from dkv_services.backup.object_store import (
    BucketUrl,
    ObjectNotFoundError,
    StorageDeniedError,
    StorageError,
    StorageFullError,
    StorageUnreachableError,
)
from dkv_services.backup.stores import open_store
from dkv_services.backup.streams import CHUNK_BYTES
from tests.support.backup.store_contract import (
    LARGE_BYTES,
    fail_to_write,
    read_object,
    write_object,
)

SECRET = "hunter22"
Respond = Callable[[BaseHTTPRequestHandler], None]
Serve = Callable[[Respond], None]
each_cloud = pytest.mark.parametrize("scheme", ["s3", "gs", "az"])


def use_endpoint(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    """Direct all requests, including those for credentials, to a local port."""
    for name in ("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT", "GOOGLE_BASE_URL", "AZURE_ENDPOINT"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{port}")
    account = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(account))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"sig={SECRET}")


@pytest.fixture
def serve(monkeypatch: pytest.MonkeyPatch) -> Iterator[Serve]:
    """Run a server, and provide a function that sets how it responds."""
    responders: list[Respond] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            responders[-1](self)

        def do_PUT(self) -> None:
            self.do_GET()

        def do_POST(self) -> None:
            self.do_GET()

        def do_DELETE(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        use_endpoint(monkeypatch, server.server_port)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield responders.append
        server.shutdown()


def error_response(status: int, code: str, message: str = "") -> Respond:
    def respond(request: BaseHTTPRequestHandler) -> None:
        request.send_response(status)
        request.end_headers()
        fields = f"<Code>{code}</Code><Message>{message}</Message><Token>{SECRET}</Token>"
        request.wfile.write(f"<Error>{fields}</Error>".encode())

    return respond


@each_cloud
@pytest.mark.parametrize(
    ("status", "code", "expected", "message"),
    [
        (404, "NoSuchKey", ObjectNotFoundError, "bucket/a does not exist"),
        (404, "ContainerNotFound", StorageError, "create the bucket"),
        (403, "AuthenticationFailed", StorageDeniedError, "AuthenticationFailed"),
        (403, "QuotaExceeded", StorageFullError, "raise the quota"),
        (400, "", StorageError, "HTTP status 400"),
    ],
)
def test_errors_are_short_and_have_no_secrets(
    serve: Serve, scheme: str, status: int, code: str, expected: type[Exception], message: str
) -> None:
    serve(error_response(status, code))
    with pytest.raises(expected, match=message) as caught:
        read_object(open_store(f"{scheme}://bucket"), "a")
    assert caught.type is expected
    assert SECRET not in str(caught.value)
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    ("status", "code", "explanation", "advice"),
    [
        (403, "InvalidObjectState", "Not valid for the storage class", "from the archive"),
        (403, "RequestTimeTooSkewed", "The difference is too large", "clock"),
        (400, "ExpiredToken", "The provided token has expired", "renew"),
        (400, "AuthorizationHeaderMalformed", "the region 'a' is wrong", "AWS_REGION"),
        (403, "AccessDenied", "User is not authorized to perform: kms:Decrypt", "permissions"),
        (400, "InvalidArgument", "Unsupported header x-amz-checksum-sha256", "when_required"),
        (409, "BlobImmutableDueToPolicy", "The blob is immutable", "keep backups for longer"),
    ],
)
def test_errors_have_the_reason_of_the_server(
    serve: Serve, status: int, code: str, explanation: str, advice: str
) -> None:
    serve(error_response(status, code, explanation))
    with pytest.raises(StorageError, match=f"{code}: {explanation}; .*{advice}") as caught:
        read_object(open_store("s3://bucket"), "a")
    assert "AWS_ACCESS_KEY_ID" not in str(caught.value)


@pytest.mark.parametrize(
    "text", [SECRET, "Signature=c0de", "http://a/?b=c0de", "Xc0de" * 9, "\x1b"]
)
def test_reason_is_redacted(serve: Serve, text: str) -> None:
    serve(error_response(400, "Bad", f"got {text} here"))
    with pytest.raises(StorageError, match=r"got \S+ here") as caught:
        read_object(open_store("s3://bucket"), "a")
    assert text[-4:] not in str(caught.value)


@pytest.mark.nightly
def test_private_ca_is_named_and_can_be_trusted(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    command = (
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=s3 "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            accept_upload(self)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        use_endpoint(monkeypatch, server.server_port)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with pytest.raises(StorageError, match=r"\(UnknownIssuer\); set AWS_CA_BUNDLE"):
                write_object(open_store("s3://bucket"), "a")
            for value in (str(tmp_path / "cert"), (tmp_path / "cert").read_text()):
                monkeypatch.setenv("AWS_CA_BUNDLE", value)
                write_object(open_store("s3://bucket"), "a")
        finally:
            server.shutdown()


def test_absent_credentials_are_reported(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    serve(error_response(404, ""))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(StorageDeniedError, match="no credentials found; set AWS_ACCESS_KEY_ID"):
        read_object(open_store("s3://bucket"), "a")


@pytest.mark.usefixtures("serve")
@pytest.mark.parametrize(
    ("scheme", "variable", "value"),
    [
        ("s3", "AWS_ENDPOINT_URL", "localhost:9000"),
        ("s3", "AWS_ENDPOINT_URL", f"http://user:{SECRET}@localhost"),
        ("s3", "AWS_SESSION_TOKEN", f"{SECRET}\nmore"),
        ("s3", "AWS_ACCESS_KEY_ID", ""),
        ("s3", "AWS_CA_BUNDLE", SECRET),
        ("gs", "GOOGLE_SERVICE_ACCOUNT_KEY", f'"{SECRET}"'),
        ("az", "AZURE_STORAGE_ACCOUNT_NAME", ""),
    ],
)
def test_invalid_variables_are_rejected(
    monkeypatch: pytest.MonkeyPatch, scheme: str, variable: str, value: str
) -> None:
    monkeypatch.setenv(variable, value)
    with pytest.raises(Misconfigured) as caught:
        open_store(f"{scheme}://bucket")
    assert SECRET not in str(caught.value)


@each_cloud
def test_silent_server_times_out(monkeypatch: pytest.MonkeyPatch, scheme: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        use_endpoint(monkeypatch, listener.getsockname()[1])
        store = BucketStore(BucketUrl(scheme, "bucket", ""), timeout_s=0.1)
        with pytest.raises(StorageUnreachableError, match="timed out; check the server"):
            write_object(store, "a")


def test_download_survives_more_disconnections_than_retries(serve: Serve) -> None:
    data = Random(0).randbytes(8 * CHUNK_BYTES)

    def send_one_chunk(request: BaseHTTPRequestHandler) -> None:
        start = int(request.headers.get("Range", "0").removeprefix("bytes=").partition("-")[0])
        request.send_response(206 if "Range" in request.headers else 200)
        request.send_header("Content-Length", str(len(data) - start))
        request.send_header("Content-Range", f"bytes {start}-{len(data) - 1}/{len(data)}")
        request.send_header("ETag", '"1"')
        request.end_headers()
        request.wfile.write(data[start : start + CHUNK_BYTES])

    serve(send_one_chunk)
    assert read_object(open_store("s3://bucket"), "a") == data


def accept_upload(request: BaseHTTPRequestHandler) -> None:
    request.rfile.read(int(request.headers.get("Content-Length", 0)))
    request.send_response(200)
    request.send_header("ETag", '"1"')
    request.end_headers()
    request.wfile.write(b"<Result><UploadId>7</UploadId><ETag>1</ETag></Result>")


@pytest.mark.parametrize(
    ("size", "setting"), [(0, ""), (1, ""), (LARGE_BYTES, ""), (1, "when_required")]
)
def test_uploads_have_the_checksum_that_object_lock_requires(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, size: int, setting: str
) -> None:
    has_checksum = set()

    def record(request: BaseHTTPRequestHandler) -> None:
        if request.command == "PUT":
            has_checksum.add("x-amz-checksum-sha256" in request.headers)
        elif "?uploads" in request.path:
            has_checksum.add("x-amz-checksum-algorithm" in request.headers)
        accept_upload(request)

    serve(record)
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", setting)
    write_object(open_store("s3://bucket"), "a", bytes(size))
    assert has_checksum == {not setting}


def test_failed_writer_aborts_its_multipart_upload(serve: Serve) -> None:
    requests = []

    def record(request: BaseHTTPRequestHandler) -> None:
        requests.append(f"{request.command} {request.path}")
        accept_upload(request)

    serve(record)
    with pytest.raises(ConnectionError):
        fail_to_write(open_store("s3://bucket"), "a", LARGE_BYTES)
    assert "DELETE /bucket/a?uploadId=7" in requests


def test_large_upload_may_take_longer_than_the_timeout(serve: Serve) -> None:
    def accept_slowly(request: BaseHTTPRequestHandler) -> None:
        if request.command == "PUT":
            time.sleep(0.7)
        accept_upload(request)

    serve(accept_slowly)
    store = BucketStore(BucketUrl("s3", "bucket", ""), timeout_s=0.5)
    write_object(store, "a", bytes(LARGE_BYTES))
    with pytest.raises(StorageUnreachableError):
        write_object(store, "a", b"small")

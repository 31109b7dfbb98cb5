"""The interface to the places that hold backups: directories, and buckets on S3, GCS or Azure."""

import re
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, NamedTuple, Protocol
lazy from urllib.request import url2pathname

from dkv._errors import DkvError, Misconfigured
from dkv_services.tool_errors import AccessDeniedError, UnreachableError

_BUCKET_SCHEMES = ("s3", "gs", "az")
# A scheme has at least two characters, unlike a drive letter on Windows.
_URL = r"(?s)([A-Za-z][A-Za-z0-9+.-]+)://(.*)"
# A scheme that lacks its colon or a slash, or follows something else, such as a quote or a space.
_MISTYPED_URL = rf"(?is)({'|'.join(_BUCKET_SCHEMES)}|file)(:|//)|..+://"
_EXPECTED = "use a path, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"


class StorageError(DkvError):
    """An operation on a store failed. The message names the location and has no credentials."""


class ObjectNotFoundError(StorageError):
    """The object does not exist."""


class StorageFullError(StorageError):
    """The disk is full, or a quota is exhausted."""


class StorageDeniedError(StorageError, AccessDeniedError):
    """The credentials are missing, wrong or insufficient, or the store is read-only."""


class StorageUnreachableError(StorageError, UnreachableError):
    """The service does not respond, or has a temporary failure."""


class StorageBusyError(StorageUnreachableError):
    """The server was reached, but has reported a temporary failure or has stalled."""


class StorageUnsupportedError(StorageError):
    """The server does not implement a request, or its checksum."""


class StoredObject(NamedTuple):
    """An entry in the listing of a store.

    Attributes:
        name: The path below the store's URL, separated by slashes on all platforms.
        size: The size in bytes.
    """

    name: str
    size: int


class ObjectStore(Protocol):
    """Named objects that appear atomically. A store may be shared between threads.

    All methods, and the streams that they return, raise `StorageError` on failure. A write that
    raises it may still have stored the complete object, but never a part of it.
    """

    @property
    def url(self) -> str:
        """The location of the store, for messages."""

    def list(self, prefix: str = "") -> Iterator[StoredObject]:
        """Yield the objects whose names start with `prefix`, at any depth and in any order."""

    def open_read(self, name: str) -> AbstractContextManager[IO[bytes]]:
        """Open an object for sequential reading, or raise `ObjectNotFoundError`."""

    def open_write(self, name: str) -> AbstractContextManager[IO[bytes]]:
        """Open a stream that durably becomes the object when the `with` block succeeds.

        It replaces any object of that name. If the block raises, the store is left unchanged.
        """

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects in any order, ignoring those that do not exist."""


class BucketUrl(NamedTuple):
    """A location in a bucket.

    Attributes:
        scheme: "s3", "gs" or "az".
        bucket: The name of the bucket, which Azure calls a container.
        path: The path in the bucket, without a slash at either end. It may be empty.
    """

    scheme: str
    bucket: str
    path: str

    def __str__(self) -> str:
        """Return the URL."""
        return f"{self.scheme}://{self.bucket}/{self.path}".removesuffix("/")


def parse_url(url: str) -> BucketUrl | Path:
    """Return the location that a bucket's URL, a file:// URL or a path refers to.

    Raises:
        Misconfigured: The URL is invalid. The message omits it, as it may contain credentials.
    """
    match = re.fullmatch(_URL, url)
    if match is None:
        # A mistyped URL must not send unencrypted backups to a local directory named "s3:".
        if not url or re.match(_MISTYPED_URL, url):
            raise Misconfigured(f"invalid backup URL; {_EXPECTED}")
        return Path(url)
    scheme = match[1].lower()
    host, _slash, path = match[2].partition("/")
    if scheme == "file":
        return _parse_file_url(host, path)
    if scheme not in _BUCKET_SCHEMES:
        hint = ", and set AWS_ENDPOINT_URL for an S3-compatible server" if "http" in scheme else ""
        raise Misconfigured(f"backup URLs cannot start with {scheme}://; {_EXPECTED}{hint}")
    if re.search("[:@?]", host) or "?" in path:
        raise Misconfigured(
            "a backup URL cannot contain credentials, a port or options; set them in environment "
            "variables such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"
        )
    path = path.rstrip("/")
    has_bad_segment = path and not {"", ".", ".."}.isdisjoint(path.split("/"))
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", host) or has_bad_segment:
        raise Misconfigured(f"invalid bucket name or prefix in the backup URL; {_EXPECTED}")
    return BucketUrl(scheme, host, path)


def _parse_file_url(host: str, path: str) -> Path:
    if host not in ("", "localhost") or not path:
        raise Misconfigured("a file URL needs an absolute path; use the form file:///var/backups")
    return Path(url2pathname("/" + path.lstrip("/")))


def is_bucket(url: str) -> bool:
    """Return whether the URL refers to a bucket. Raises `Misconfigured` if it is invalid."""
    return isinstance(parse_url(url), BucketUrl)

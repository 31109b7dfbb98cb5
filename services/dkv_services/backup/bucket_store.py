"""An `ObjectStore` in a bucket on S3, Google Cloud Storage or Azure Blob Storage.

obstore speaks the protocols, and finds the credentials in each cloud's usual environment variables
or at its metadata service.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from itertools import chain, islice
from typing import IO, TYPE_CHECKING

import obstore.store
from obstore.exceptions import BaseError

from dkv._errors import Misconfigured
from dkv_services.backup.bucket_environment import (
    checksum_options,
    has_http_endpoint,
    prepare_environment,
    read_custom_cas,
)
from dkv_services.backup.bucket_errors import summarize_error, to_storage_error
from dkv_services.backup.object_store import BucketUrl, StoredObject
from dkv_services.backup.streams import CHUNK_BYTES, Feeder, reader_from, writer_to

if TYPE_CHECKING:
    from obstore import GetResult
    from obstore.store import ClientConfig, RetryConfig

# S3 allows 10,000 parts, so an object can have 78 GiB.
PART_BYTES = 8 * 2**20
_CONCURRENT_PARTS = 2
_NAMES_PER_REQUEST = 1_000
_RESPONSE_TIMEOUT_S = 15
_RETRIES = 5
# obstore reports some failures with built-in exceptions.
_OBSTORE_ERRORS = (BaseError, OSError, ValueError, NotImplementedError)


class BucketStore:
    """Stores objects below a prefix in a bucket, which must exist.

    Args:
        location: The bucket and the prefix.
        timeout_s: Seconds of silence from the server after which a request fails.

    Raises:
        Misconfigured: The cloud's environment variables are invalid or incomplete.
    """

    def __init__(self, location: BucketUrl, timeout_s: float = _RESPONSE_TIMEOUT_S) -> None:
        self.url = str(location)
        self._location = location
        self._root = f"{location.path}/" if location.path else ""
        self._timeout_s = timeout_s
        prepare_environment(location.scheme)
        self._client_with_timeout = cache(partial(_create_client, location))
        self._client = self._client_with_timeout(timeout_s)

    def list(self, prefix: str = "") -> Iterator[StoredObject]:
        """Yield the objects whose names start with `prefix`."""
        full_prefix = self._root + prefix
        directory = full_prefix.rpartition("/")[0]  # obstore matches only whole path segments.
        with self._storage_errors("list"):
            pages = self._client.list(directory or None, chunk_size=_NAMES_PER_REQUEST)
            for entry in chain.from_iterable(pages):
                if entry["path"].startswith(full_prefix):
                    yield StoredObject(entry["path"].removeprefix(self._root), entry["size"])

    @contextmanager
    def open_read(self, name: str) -> Iterator[IO[bytes]]:
        """Start to download an object."""
        with self._storage_errors("read", name):
            response = self._client.get(self._root + name)
        yield reader_from(self._download(name, response))

    def _download(self, name: str, response: "GetResult") -> Iterator[bytes]:
        """Yield an object's data, resuming a broken download for as long as it makes progress."""
        metadata = response.meta
        offset = 0
        with self._storage_errors("read", name):
            while True:
                start = offset
                try:
                    for chunk in response.stream(min_chunk_size=CHUNK_BYTES):
                        offset += len(chunk)
                        yield bytes(chunk)
                except BaseError:
                    if offset == start:
                        raise
                else:
                    return
                response = self._client.get(
                    self._root + name,
                    options={"range": {"offset": offset}, "if_match": metadata["e_tag"]},
                )

    @contextmanager
    def open_write(self, name: str) -> Iterator[IO[bytes]]:
        """Open a stream to an upload that is completed when the `with` block succeeds."""
        # Unlike obstore's own writer, `put` deletes the uploaded parts if its input fails.
        with (
            closing(Feeder(partial(self._upload, name))) as feeder,
            writer_to(feeder.feed) as stream,
        ):
            yield stream

    def _upload(self, name: str, chunks: Iterator[bytes]) -> None:
        path = self._root + name
        head = b"".join(islice(chunks, PART_BYTES // CHUNK_BYTES))
        # The server is silent until it has received a whole request, so the timeout applies per
        # MiB. Rounding up to a power of two keeps the number of clients small.
        mebibytes = 2 ** (len(head) // 2**20).bit_length()
        client = self._client_with_timeout(self._timeout_s * mebibytes)
        with self._storage_errors("write", name):
            if len(head) < PART_BYTES:
                client.put(path, head, use_multipart=False)
            else:
                data = chain([head], chunks)
                client.put(path, data, chunk_size=PART_BYTES, max_concurrency=_CONCURRENT_PARTS)

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, in batches where the cloud supports that."""
        paths = (self._root + name for name in names)
        while batch := tuple(islice(paths, _NAMES_PER_REQUEST)):
            with self._storage_errors("delete from"):
                try:
                    self._client.delete(batch)
                except FileNotFoundError:  # On GCS and Azure, a missing object ends the batch.
                    for path in batch:
                        with suppress(FileNotFoundError):
                            self._client.delete(path)

    @contextmanager
    def _storage_errors(self, action: str, name: str = "") -> Iterator[None]:
        try:
            yield
        except _OBSTORE_ERRORS as error:
            raise to_storage_error(error, action, self._location, name) from None


def _create_client(location: BucketUrl, timeout_s: float) -> "obstore.store.ObjectStore":
    # By default obstore retries for three minutes, during which callers could report nothing.
    retry_config: RetryConfig = {
        "max_retries": _RETRIES,
        "retry_timeout": timedelta(seconds=timeout_s),
        "backoff": {"max_backoff": timedelta(seconds=2)},
    }
    client_options: ClientConfig = {
        "allow_http": has_http_endpoint(location.scheme),
        "read_timeout": timedelta(seconds=timeout_s),
        "timeout": timedelta(days=1),  # This limit includes the whole of a download.
    }
    if certificates := read_custom_cas(location.scheme):
        client_options["root_certificate"] = certificates
    try:
        return obstore.store.from_url(
            f"{location.scheme}://{location.bucket}",
            client_options=client_options,
            retry_config=retry_config,
            **checksum_options(location.scheme),
        )
    except _OBSTORE_ERRORS as error:
        raise Misconfigured(
            f"cannot use {location}: {summarize_error(error)}; check the environment variables"
        ) from None

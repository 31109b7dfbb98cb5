"""An `ObjectStore` in a bucket on S3, Google Cloud Storage or Azure Blob Storage.

obstore speaks the protocols, and finds the credentials in each cloud's usual environment variables
or at its metadata service.
"""

from collections.abc import Callable, Iterable, Iterator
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
from dkv_services.backup.bucket_errors import describe_invalid_settings, to_storage_error
from dkv_services.backup.object_store import (
    BucketUrl,
    StorageDeniedError,
    StorageError,
    StorageUnreachableError,
    StorageUnsupportedError,
    StoredObject,
)
from dkv_services.backup.outages import OutageWaiter
from dkv_services.backup.resumption import Resumption, is_weak
from dkv_services.backup.streams import CHUNK_BYTES, Feeder, Rewindable, reader_from, writer_to

if TYPE_CHECKING:
    from obstore import GetOptions, GetResult
    from obstore.store import ClientConfig, RetryConfig

# S3 allows 10,000 parts, so an object can have 78 GiB.
PART_BYTES = 8 * 2**20
_CONCURRENT_PARTS = 2
# obstore takes no more than this from its input before it has seen the response to a part.
_REWIND_BYTES = (_CONCURRENT_PARTS + 2) * PART_BYTES
_NAMES_PER_REQUEST = 1_000
_RESPONSE_TIMEOUT_S = 15
_RETRIES = 5
# obstore reports some failures with built-in exceptions.
_OBSTORE_ERRORS = (BaseError, OSError, ValueError, NotImplementedError)


class BucketStore:
    """Stores objects below a prefix in a bucket, which must exist.

    Uploads have the checksum that S3 Object Lock requires, and deletes are sent in bulk. Some
    S3-compatible servers lack either, so the store does without what its server has rejected.

    Args:
        location: The bucket and the prefix.
        timeout_s: Seconds of silence from the server after which a request fails.
        on_wait: If given, listings and downloads wait out an outage, and tell it so.

    Raises:
        Misconfigured: The cloud's environment variables are invalid or incomplete.
    """

    def __init__(
        self,
        location: BucketUrl,
        timeout_s: float = _RESPONSE_TIMEOUT_S,
        on_wait: Callable[[str], None] | None = None,
    ) -> None:
        self.url = str(location)
        self._location = location
        self._root = f"{location.path}/" if location.path else ""
        self._timeout_s = timeout_s
        prepare_environment(location.scheme)
        self._client_with_timeout = cache(partial(_create_client, location))
        self._client = self._client_with_timeout(timeout_s)
        self._waiter = OutageWaiter(on_wait)
        has_checksums = bool(checksum_options(location.scheme))
        self._has_checksums_by_multipart = {False: has_checksums, True: has_checksums}
        self._has_bulk_delete = True

    def list(self, prefix: str = "") -> Iterator[StoredObject]:
        """Yield the objects whose names start with `prefix`."""
        full_prefix = self._root + prefix
        directory = full_prefix.rpartition("/")[0]  # obstore matches only whole path segments.
        # Not every server lists in order, so a broken listing has to start again.
        seen: set[str] = set()

        def list_unseen() -> Iterator[StoredObject]:
            with self._storage_errors("list"):
                pages = self._client.list(directory or None, chunk_size=_NAMES_PER_REQUEST)
                for entry in chain.from_iterable(pages):
                    path = entry["path"]
                    if path.startswith(full_prefix) and path not in seen:
                        seen.add(path)
                        yield StoredObject(path.removeprefix(self._root), entry["size"])

        return self._waiter.persist(list_unseen)

    @contextmanager
    def open_read(self, name: str) -> Iterator[IO[bytes]]:
        """Start to download an object. A broken download is resumed."""
        resumption: Resumption | None = None

        def download_rest() -> Iterator[bytes]:
            nonlocal resumption
            with self._storage_errors("read", name):
                response = self._get(name, resumption.offset if resumption else 0)
                etag = response.meta["e_tag"]
                if resumption is None:
                    resumption = Resumption(f"{self.url}/{name}", etag)
                    yield b""
                chunks = map(bytes, response.stream(min_chunk_size=CHUNK_BYTES))
                yield from resumption.new_chunks(etag, chunks)

        chunks = self._waiter.persist(download_rest)
        next(chunks)  # This raises if the object does not exist.
        yield reader_from(chunks)

    def _get(self, name: str, offset: int) -> GetResult:
        options: GetOptions = {"range": {"offset": offset}} if offset else {}
        response = self._client.get(self._root + name, options=options)
        if is_weak(response.meta["e_tag"]):
            # obstore's own retries resume a body whenever the ETag is the same, even a weak one.
            client = self._client_with_timeout(self._timeout_s, retries=False)
            return client.get(self._root + name, options=options)
        return response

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
        head = b"".join(islice(chunks, PART_BYTES // CHUNK_BYTES))
        is_multipart = len(head) >= PART_BYTES
        # The server is silent until it has received a whole request, so the timeout applies per
        # MiB. Rounding up to a power of two keeps the number of clients small.
        mebibytes = 2 ** (len(head) // 2**20).bit_length()

        def put(rest: Iterator[bytes], *, checksums: bool) -> None:
            client = self._client_with_timeout(self._timeout_s * mebibytes, checksums=checksums)
            with self._storage_errors("write", name):
                client.put(
                    self._root + name,
                    chain([head], rest) if is_multipart else head,
                    use_multipart=is_multipart,
                    chunk_size=PART_BYTES,
                    max_concurrency=_CONCURRENT_PARTS,
                )

        if not self._has_checksums_by_multipart[is_multipart]:
            put(chunks, checksums=False)
            return
        rewindable = Rewindable(chunks, _REWIND_BYTES - len(head))
        try:
            put(rewindable.read(), checksums=True)
        except StorageUnsupportedError:
            if not rewindable.can_rewind:
                raise
            put(rewindable.read_again(), checksums=False)
            self._has_checksums_by_multipart[is_multipart] = False

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, in batches where the server supports that."""
        paths = (self._root + name for name in names)
        while batch := tuple(islice(paths, _NAMES_PER_REQUEST)):
            if self._location.scheme == "s3":
                self._delete_from_s3(batch)
            else:
                self._delete_batch(self._client, batch)

    def _delete_from_s3(self, batch: tuple[str, ...]) -> None:
        if self._has_bulk_delete:
            try:
                with self._storage_errors("delete from"):
                    self._client.delete(batch)
                return
            except StorageUnreachableError, StorageDeniedError:
                raise
            except StorageError:
                pass  # A server that does not know the request may answer with almost any error.
        self._delete_batch(self._client_with_timeout(self._timeout_s, bulk_delete=False), batch)
        self._has_bulk_delete = False

    def _delete_batch(self, client: obstore.store.ObjectStore, batch: tuple[str, ...]) -> None:
        with self._storage_errors("delete from"):
            try:
                client.delete(batch)
            except FileNotFoundError:  # On GCS and Azure, a missing object ends the batch.
                for path in batch:
                    with suppress(FileNotFoundError):
                        client.delete(path)

    @contextmanager
    def _storage_errors(self, action: str, name: str = "") -> Iterator[None]:
        try:
            yield
        except _OBSTORE_ERRORS as error:
            raise to_storage_error(error, action, self._location, name) from None


def _create_client(
    location: BucketUrl,
    timeout_s: float,
    *,
    checksums: bool = False,
    bulk_delete: bool = True,
    retries: bool = True,
) -> obstore.store.ObjectStore:
    # By default obstore retries for three minutes, during which callers could report nothing.
    retry_config: RetryConfig = {
        "max_retries": _RETRIES if retries else 0,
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
    options = checksum_options(location.scheme) if checksums else {}
    if not bulk_delete:
        options["disable_bulk_delete"] = True
    try:
        return obstore.store.from_url(
            f"{location.scheme}://{location.bucket}",
            client_options=client_options,
            retry_config=retry_config,
            **options,
        )
    except _OBSTORE_ERRORS as error:
        raise Misconfigured(f"cannot use {location}: {describe_invalid_settings(error)}") from None

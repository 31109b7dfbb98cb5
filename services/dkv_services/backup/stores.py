"""Choose the implementation of `ObjectStore` for a URL."""

from collections.abc import Callable
from pathlib import Path

from dkv._extras import require_backup_extra
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.object_store import ObjectStore, parse_url
lazy from dkv_services.backup.bucket_store import BucketStore


def open_store(url: str, on_wait: Callable[[str], None] | None = None) -> ObjectStore:
    """Return the store at a URL or path, without accessing it yet.

    Args:
        url: The location.
        on_wait: If given, listings and downloads wait out a bucket's outage, and tell it so.

    Raises:
        Misconfigured: The URL or the cloud's environment variables are invalid, or the `backup`
            extra is needed and not installed.
    """
    location = parse_url(url)
    if isinstance(location, Path):
        return DirectoryStore(location)
    require_backup_extra(f"access to {location.scheme}:// URLs", "obstore")
    return BucketStore(location, on_wait=on_wait)


def open_destination(url: str, *, create: bool) -> ObjectStore:
    """Like `open_store`, for the agent. `create` allows a directory that is missing or empty."""
    store = open_store(url)
    if isinstance(store, DirectoryStore):
        store.begin_writing(create=create)
    return store

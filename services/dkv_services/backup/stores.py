"""Choose the implementation of `ObjectStore` for a URL."""

from pathlib import Path

from dkv._host.extras import require_backup_extra
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.object_store import ObjectStore, parse_url


def open_store(url: str) -> ObjectStore:
    """Return the store at a URL or path, without accessing it yet.

    Raises:
        Misconfigured: The URL or the cloud's environment variables are invalid, or the `backup`
            extra is needed and not installed.
    """
    location = parse_url(url)
    if isinstance(location, Path):
        return DirectoryStore(location)
    require_backup_extra(f"access to {location.scheme}:// URLs", "obstore")
    from dkv_services.backup.bucket_store import BucketStore

    return BucketStore(location)


def open_destination(url: str, *, create: bool) -> ObjectStore:
    """Like `open_store`, for the agent. `create` allows a directory that is missing or empty."""
    store = open_store(url)
    if isinstance(store, DirectoryStore):
        store.begin_writing(create=create)
    return store

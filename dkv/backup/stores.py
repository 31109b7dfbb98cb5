"""Choose the implementation of `ObjectStore` for a URL."""

from pathlib import Path

from dkv.backup.directory_store import DirectoryStore
from dkv.backup.object_store import ObjectStore, parse_url
from dkv.host.extras import require_backup_extra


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
    from dkv.backup.bucket_store import BucketStore

    return BucketStore(location)

"""The check of state.db after a restart: is every version there, and as it was written?

It reads all versions once, which also fills the key index; then it sorts the keys. Every chunk has
its own checksum, but a damaged SQLite page can also hide rows, or be an older copy of the page. So
two more things must hold before this replica reads or applies anything: the sum of their ids must
equal the one that was committed with them, and each version must name the one before it of the same
key, unless compaction has deleted that. Afterwards the store itself knows what it must contain.
"""

from dkv.errors import ExitCode, FatalError
from dkv.kv.keys import Keys, VersionChainError
from dkv.kv.steps import Steps
from dkv.kv.store import Store
from dkv.kv.version import last_compacted_id


def check_store(store: Store, keys: Keys) -> Steps[None]:
    """Check `store`, and fill `keys`, which must be empty. Raises `Fault` on damage."""
    meta = store.meta()
    try:
        yield from load_keys(store, keys, last_compacted_id(meta.compacted_revision))
    except VersionChainError as unfollowed:
        raise _damaged(str(unfollowed)) from unfollowed
    if keys.id_sum != meta.id_sum:
        raise _damaged(
            "its versions are not those that were committed, so some are missing or come from an "
            "earlier moment"
        )
    yield from keys.sort()


def load_keys(store: Store, keys: Keys, floor: int) -> Steps[None]:
    """Let `keys` follow all versions of a store that was just opened."""
    while links := store.load(keys.last_loaded_id or -1):
        keys.load(links, floor)
        yield


def _damaged(message: str) -> FatalError:
    return FatalError(
        ExitCode.STORAGE_FAULT,
        f"state.db is damaged: {message}. Keep the data directory for inspection",
    )

"""Verifies state.db at startup, and builds the in-memory key indexes in the same pass.

Every row has a checksum, but a corrupt or stale SQLite page can also hide whole rows. Two more
conditions must therefore hold before the replica serves reads or applies entries:

- The ids of all key versions add up to the `id_sum` that was committed with them.
- Each version links to the previous version of its key, unless that version was compacted.

After this pass, the store knows which rows must exist and detects missing rows by itself.

The check delays serving after a restart, but not voting. It cannot run beside new writes: the sums
would change during the scan, and clients could get data that later proves to be corrupt.
"""

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv_actors.core.kv.keys import Keys, VersionChainError
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import Steps
from dkv_actors.core.kv.store import Store
from dkv_actors.core.kv.version import last_compacted_id


def load_state(state: State) -> Steps[None]:
    """Make a newly opened state ready for entries and reads, unless it already is.

    The node, `dkv recover` and `dkv inspect` all use this function. A state that was loaded in any
    other way might apply the same entries with different results.

    Raises:
        FatalError: The store is corrupt.
    """
    if not state.is_loaded:
        yield from check_store(state.store, state.keys)
        state.mark_loaded()


def check_store(store: Store, keys: Keys) -> Steps[None]:
    """Verify a store and index its keys, yielding often so that other work can run.

    Args:
        store: A newly opened store.
        keys: The empty indexes to fill.

    Raises:
        FatalError: The store is corrupt.
    """
    meta = store.meta()
    try:
        yield from load_keys(store, keys, last_compacted_id(meta.compacted_revision))
    except VersionChainError as error:
        raise _corruption_error(str(error)) from error
    if keys.id_sum != meta.id_sum:
        raise _corruption_error("checksum mismatch, some key versions are missing or out of date")
    yield from keys.sort()


def load_keys(store: Store, keys: Keys, compacted_id: int) -> Steps[None]:
    """Pass all versions of a newly opened store to `Keys.load`, one batch per step.

    Versions with ids up to `compacted_id` may have been deleted by compaction.
    """
    while versions := store.load(keys.last_loaded_id or -1):
        keys.load(versions, compacted_id)
        yield


def _corruption_error(message: str) -> FatalError:
    return FatalError(
        ExitCode.STORAGE_FAULT,
        f"state.db is corrupt: {message}. {REPLACE_MEMBER_ADVICE}",
    )

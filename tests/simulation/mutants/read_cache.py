"""Mutants of the read cache, which holds the latest version of recently read keys.

Each mutant is a deliberate bug: a name, a description, the simulation that must detect it, and
edits of the form (module or class, function, old source, new source).
"""

from dkv.kv.read_cache import ReadCache
from dkv.kv.reads.list_keys import _PageReader
from tests.simulation.mutants import Edit, Mutant
from tests.support.simulator import fault_profiles

READ_CACHE = (
    Mutant(
        "cache_serves_overwritten_value",
        "A read returns a key's cached value although the key has been written since.",
        fault_profiles.TRANSACTIONS,
        (Edit(ReadCache, "get", "entry.latest == latest", "True"),),
    ),
    Mutant(
        "cache_serves_past_revision",
        "A read at a past revision returns the current value from the cache.",
        fault_profiles.TRANSACTIONS,
        (
            Edit(
                _PageReader,
                "_add_from_cache_or_store",
                "packed.version_id > self._snapshot_id",
                "False",
            ),
        ),
    ),
    Mutant(
        "hot_keys_serve_overwritten_value",
        "The shortcut for frequently listed keys returns values that have been overwritten.",
        fault_profiles.TRANSACTIONS,
        (Edit(ReadCache, "peek_many", "entry.latest != latest", "False"),),
    ),
    Mutant(
        "hot_keys_serve_past_revision",
        "The shortcut for frequently listed keys ignores the revision of the read.",
        fault_profiles.TRANSACTIONS,
        (Edit(_PageReader, "_add_hot_keys", "packed.version_id > self._snapshot_id", "False"),),
    ),
    Mutant(
        "read_ahead_caches_old_version",
        "A list caches the other versions in a chunk as current, even if they are superseded.",
        fault_profiles.TRANSACTIONS,
        (Edit(_PageReader, "_cache_if_latest", "version.id == latest_id(latest)", "True"),),
    ),
)

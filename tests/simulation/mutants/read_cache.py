"""Mutants of reading versions in batches, through the cache."""

from dkv_actors.core.kv.cache import VersionCache
from dkv_actors.core.kv.key_index import KeyIndex
from tests.simulation.mutants import Edit, Mutant
from tests.support.simulator import fault_profiles

READ_CACHE = (
    Mutant(
        "list_ignores_its_revision",
        "A read at a past revision returns the current value.",
        fault_profiles.TRANSACTIONS,
        (Edit(KeyIndex, "visible_ids", "version_id > snapshot_id", "False"),),
    ),
    Mutant(
        "cache_misplaces_loaded_versions",
        "The versions that a read loads from the store take each other's places.",
        fault_profiles.TRANSACTIONS,
        (Edit(VersionCache, "get_many", "iter(loaded)", "reversed(loaded)"),),
    ),
)

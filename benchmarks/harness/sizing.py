"""The sizing formulas of docs/operations/tuning.md, for a node whose peers all keep up."""

from dkv._limits import MIB
from dkv_actors.core.kv.retention import StorageLimits


def storage_options(limits: StorageLimits) -> list[str]:
    """Return the options of a node with these limits."""
    return [
        f"--quota={limits.quota}",
        f"--history-versions-max={limits.history_versions}",
        f"--history-bytes-max={limits.history_bytes}",
    ]


def memory_mib(limits: StorageLimits, keys: int, key_bytes: int, leased_keys: int) -> float:
    """Return the most memory that a node needs for keys with a length of `key_bytes`."""
    live = keys * (220 + key_bytes) + leased_keys * 150
    deleted_keys = min(limits.history_versions * 2 * key_bytes, 0.8 * limits.history_bytes)
    return 120 + 64 + (live + limits.history_versions * 370 + deleted_keys) / MIB


def disk_mib(limits: StorageLimits) -> float:
    """Return the most space that a node's data directory needs."""
    return 128 + (2 * limits.quota + 4 * limits.history_bytes + 400 * limits.history_versions) / MIB

"""Takes backups of simulated clusters and restores them."""

import io
from collections.abc import Callable

from dkv._ids import ClusterSeed, generate_id
from dkv._protocol.results import BackupMetadata
from dkv_actors.core.kv.version import Version
from dkv_services.backup.file_format import (
    BackupReader,
    BackupSummary,
    header_from_metadata,
    save_backup,
    verify_backup,
)
from dkv_services.restore.new_directory import create_log, write_state
from tests.support.simulator.world import World
from tests.support.stores import MemoryLogStore, MemoryStateStore, MemoryWatermarkStore

RESTORE_ID = b"s" * 16


def take_backup(
    world: World,
    choose_node: Callable[[int], str],
    between_parts: Callable[[], None] = lambda: None,
    serializable: bool = False,
) -> bytes:
    """Take a backup like `dkvctl snapshot save`, and return the file's contents.

    Args:
        world: The cluster.
        choose_node: Maps the index of a part of the backup to the node to read it from.
        between_parts: Called after each part.
        serializable: Whether to read the node's local state without contacting the leader.
    """
    file = io.BytesIO()
    parts = []
    # Each response has some key versions, and the position `after` which the next part starts.
    versions, after, metadata = world.call(
        choose_node(0), "snapshot", serializable=serializable
    ).result
    snapshot_fields = {
        field: metadata[field]
        for field in ("cluster_id", "applied_index", "revision", "compact_revision")
    }
    snapshot_fields["serializable"] = serializable
    while versions:
        parts.append([Version(*fields) for fields in versions])
        between_parts()
        versions, after, _metadata = world.call(
            choose_node(len(parts)), "snapshot", **snapshot_fields, after=after
        ).result
    save_backup(file, header_from_metadata(BackupMetadata.from_wire(metadata), 1), parts)
    return file.getvalue()


def restore_node(
    world: World,
    name: str,
    data: bytes,
    restore_id: bytes = RESTORE_ID,
    crash_at: int | None = None,
    *,
    is_final: bool = False,
) -> BackupSummary:
    """Replace a node's disk with one that is restored from the backup.

    The disk operation with the index `crash_at` raises `PowerLossError`.
    """
    # A `ClusterSeed` determines the cluster id: the CA key, cluster token and initial members.
    cluster_seed = ClusterSeed(b"", "", world.names, restore_id)
    summary = verify_backup(BackupReader(io.BytesIO(data), "f"))._replace(is_final=is_final)
    world.wipe(name)
    disk = world.nodes[name].disk
    disk.injector.crash_at = crash_at
    # Each data directory needs a unique id.
    disk_id = generate_id(world.rng)
    store = MemoryStateStore(disk, disk_id)
    write_state(store, cluster_seed, summary, BackupReader(io.BytesIO(data), "f").versions())
    create_log(
        MemoryLogStore(disk), MemoryWatermarkStore(disk), name, disk_id, cluster_seed, summary
    )
    return summary


def restore_world(world: World, data: bytes, restore_id: bytes = RESTORE_ID) -> BackupSummary:
    """Restore the first node, and leave the others empty, as if they had adopted its seed."""
    for name in world.names:
        world.wipe(name)
        node = world.nodes[name]
        node.spec = node.spec._replace(seed=node.spec.seed._replace(restore_id=restore_id))
    return restore_node(world, world.names[0], data, restore_id)

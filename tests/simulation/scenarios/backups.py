"""Takes backups of simulated clusters and restores them."""

import io
from collections.abc import Callable
from typing import Any

from dkv.backup.file_format import (
    BackupReader,
    BackupSummary,
    parse_header,
    save_backup,
    verify_backup,
)
from dkv.ids import ClusterSeed
from dkv.kv.version import Version
from dkv_actors.storage.restore import create_log, write_state
from tests.support.simulator.world import World
from tests.support.stores import MemoryLogStore, MemoryStateStore, MemoryWatermarkStore

SALT = b"s" * 16


def take_backup(
    world: World,
    node: Callable[[int], str],
    between: Callable[[], Any] = int,
    serializable: bool = False,
) -> bytes:
    """Save a backup as `dkvctl snapshot save` does. `node(n)` names the node for part n."""
    file = io.BytesIO()
    parts = []
    versions, after, of = world.call(node(0), "snapshot", serializable=serializable).result
    begun = {k: of[k] for k in ("cluster", "index", "revision", "compacted")}
    begun["serializable"] = serializable
    while versions:
        parts.append([Version(*fields) for fields in versions])
        between()
        versions, after, _of = world.call(node(len(parts)), "snapshot", **begun, after=after).result
    save_backup(file, parse_header(of, 1), parts)
    return file.getvalue()


def restore_node(world: World, name: str, data: bytes, salt: bytes = SALT) -> BackupSummary:
    """Give a member of a new cluster a disk with the content of the backup."""
    founding = ClusterSeed(b"", "", world.names, salt)
    contents = verify_backup(BackupReader(io.BytesIO(data), "f"))
    world.wipe(name)
    disk = world.nodes[name].disk
    number = 50 + world.names.index(name)
    store = MemoryStateStore(disk, number)
    write_state(store, founding, contents, BackupReader(io.BytesIO(data), "f").versions())
    create_log(MemoryLogStore(disk), MemoryWatermarkStore(disk), name, number, founding, contents)
    return contents

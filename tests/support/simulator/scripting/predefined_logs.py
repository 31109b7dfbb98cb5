"""Writes predefined logs to the simulated disks, to reproduce the figures of the Raft paper.

A log is specified by the terms of its entries. Entries with the same index and term are identical
on all nodes, as Raft guarantees.

Every log starts with an implicit genesis entry (index 1, term 0), so entry k of a figure has index
k + 1. The first two specified entries bootstrap the cluster, and the rest are puts.

`world` is the simulated cluster.
"""

from dkv._ids import generate_id
from dkv._protocol.ops import operation
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState, Watermark
from dkv_actors.core.messages.entries import (
    NO_CHECKSUM,
    Entry,
    EntryKind,
    create_entry,
    genesis,
    pack_bootstrapped,
)
from dkv_actors.core.messages.payloads import pack_batch, pack_request
from dkv_actors.core.raft.configuration import MemberRecord, pack_members
from tests.support.simulator.admin import fake_certificate, fake_key
from tests.support.simulator.world import World
from tests.support.stores import SimDisk


def write_logs(world: World, logs: dict[str, list[int]], current_terms: dict[str, int]) -> None:
    """Write the logs to the nodes' disks, with each node's current term."""
    disk_ids = {name: generate_id(world.rng) for name in world.names}
    for name in world.names:
        world.nodes[name].disk = _build_disk(
            world, name, disk_ids, logs.get(name, []), current_terms.get(name, 0)
        )


def _build_disk(
    world: World, name: str, disk_ids: dict[str, int], terms: list[int], term: int
) -> SimDisk:
    spec = world.nodes[name].spec
    # `spec.seed` is not a random seed: it holds the bootstrap settings that define the cluster id.
    genesis_entry = genesis(spec.seed)
    entries = [genesis_entry]
    for index, entry_term in enumerate(terms, 2):
        kind, payload = _build_payload(index, entry_term, disk_ids)
        entries.append(
            create_entry(
                entries[-1].checksum,
                index=index,
                term=entry_term,
                kind=kind,
                cluster_time_ms=index,
                timestamp_ms=index,
                payload=payload,
            )
        )
    disk = SimDisk()
    disk.hard_state = HardState(
        DIRECTORY_FORMAT,
        name,
        disk_ids[name],
        False,  # The node is an initial member, not a joining one.
        genesis_entry.payload,
        genesis_entry.checksum,
        term=max(term, *terms, 0),
    )
    disk.entries = {entry.index: entry for entry in entries}
    # The watermark file has two slots, each with a write counter and a watermark.
    disk.slots[0] = (1, Watermark(0, 0, NO_CHECKSUM, disk.hard_state.term, 0))
    return disk


def _build_payload(index: int, term: int, disk_ids: dict[str, int]) -> tuple[EntryKind, bytes]:
    if index == 2:
        members = (
            MemberRecord(
                name,
                disk_id,
                peer_address=f"{name}:2380",
                client_address=f"{name}:3000",
                key=fake_key(name),
                certificate=fake_certificate(name),
            )
            for name, disk_id in disk_ids.items()
        )
        return EntryKind.INITIAL_CONFIG, pack_members(members)
    if index == 3:
        return EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level)
    put = operation("put", key=b"%d" % index, value=b"of term %d" % term)
    request = pack_request("insecure", 0, 0, 0, (put,))
    return EntryKind.COMMANDS, pack_batch("nobody", 1, index, (request,))


def list_terms(entries: dict[int, Entry]) -> list[int]:
    """Return the terms of a log as a script writes them."""
    return [entries[i].term for i in sorted(entries) if i > 1]

"""Puts hand-made logs on the disks, as the figures of the paper need them.

A log is given by the terms of its entries. Entries with the same index and term are equal on all
nodes, as the protocol guarantees.

The first entry of every log is dkv's own (index 1, term 0). The first two that a script names are
FORMED and OPENED, so entry k of a figure has the index k + 1.
"""

from dkv.ids import generate_id
from dkv.messages.entries import (
    NO_CHECKSUM,
    Entry,
    EntryKind,
    create_entry,
    genesis,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.protocol.ops import operation
from dkv.raft.configuration import MemberRecord, pack_members
from dkv.release import CURRENT_RELEASE
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState, Watermark
from tests.support.simulator.admin import fake_certificate, fake_key
from tests.support.simulator.world import World
from tests.support.stores import SimDisk


def prepare(world: World, logs: dict[str, list[int]], seen: dict[str, int]) -> None:
    """Write these logs to the nodes' disks. `seen` has the last term that each node knows."""
    disks = {name: generate_id(world.rng) for name in world.names}
    for name in world.names:
        world.nodes[name].disk = _disk(world, name, disks, logs.get(name, []), seen.get(name, 0))


def _disk(world: World, name: str, disks: dict[str, int], terms: list[int], term: int) -> SimDisk:
    plan = world.nodes[name].plan
    first = genesis(plan.seed, plan.settings.limits)
    entries = [first]
    for index, of in enumerate(terms, 2):
        kind, payload = _content(index, of, disks)
        entries.append(
            create_entry(
                entries[-1].checksum,
                index=index,
                term=of,
                kind=kind,
                cluster_time_ms=index,
                wall_ms=index,
                payload=payload,
            )
        )
    disk = SimDisk()
    disk.hard_state = HardState(
        DIRECTORY_FORMAT,
        name,
        disks[name],
        False,
        first.payload,
        first.checksum,
        term=max(term, *terms, 0),
    )
    disk.entries = {entry.index: entry for entry in entries}
    disk.slots[0] = (1, Watermark(0, 0, NO_CHECKSUM, disk.hard_state.term, 0))
    return disk


def _content(index: int, term: int, disks: dict[str, int]) -> tuple[EntryKind, bytes]:
    if index == 2:
        seats = (
            MemberRecord(
                n,
                d,
                peer_address=f"{n}:2380",
                client_address=f"{n}:3000",
                key=fake_key(n),
                certificate=fake_certificate(n),
            )
            for n, d in disks.items()
        )
        return EntryKind.INITIAL_CONFIG, pack_members(seats)
    if index == 3:
        return EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level)
    put = operation("put", key=b"%d" % index, value=b"of term %d" % term)
    request = pack_request("insecure", 0, 0, 0, (put,))
    return EntryKind.COMMANDS, pack_batch("nobody", 1, index, (request,))


def terms_of(entries: dict[int, Entry]) -> list[int]:
    """Return the terms of a log as a script writes them."""
    return [entries[i].term for i in sorted(entries) if i > 1]

"""Find out which locks and elections a list of leases holds or waits for."""

import asyncio
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from dkv.client import AsyncClient, Client, Denied, LeaseInfo, Unavailable
from dkv.client._locks.contenders import parse_lock_name
from dkv.lowlevel import background_runner

# This many leases are looked up concurrently, so that their reads share messages.
_BATCH_SIZE = 128


class LockPosition(NamedTuple):
    """A lease's place in a lock or election.

    Attributes:
        name: The name of the lock or election.
        held: Whether the lease holds it, rather than waiting for it.
        value: What the client says about itself. The cluster does not verify it.
    """

    name: bytes
    held: bool
    value: bytes


def with_contenders(
    kv: Client, leases: Iterable[LeaseInfo]
) -> Iterator[tuple[LeaseInfo, list[LockPosition]]]:
    """Yield each lease with the contenders among its listed keys.

    Locks that the client may not read are omitted. So are all locks if the cluster has no quorum,
    in which case a serializable read can still list the leases.
    """
    remaining = iter(leases)
    while batch := list(islice(remaining, _BATCH_SIZE)):
        try:
            background = background_runner(kv)
            contenders = background.run(_read_batch, background.kv, batch)
        except Unavailable:
            yield from ((lease, []) for lease in (*batch, *remaining))
        else:
            yield from zip(batch, contenders, strict=True)


async def _read_batch(kv: AsyncClient, leases: list[LeaseInfo]) -> list[list[LockPosition]]:
    return await asyncio.gather(*(_read_contenders(kv, lease) for lease in leases))


async def _read_contenders(kv: AsyncClient, lease: LeaseInfo) -> list[LockPosition]:
    contenders = []
    for key in lease.keys:
        if not (name := parse_lock_name(key, lease.id)):
            continue
        try:
            holder = await kv.lock(name).holder()
            is_held = holder is not None and holder.key == key
            item = holder if is_held else await kv.get(key)
        except Denied:
            continue
        if item is not None:
            contenders.append(LockPosition(name, is_held, item.value or b""))
    return contenders

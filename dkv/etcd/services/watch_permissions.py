"""Asks the node about many watched ranges of a user with few reads, after rights have changed.

The user's grants only suggest what to ask. The node decides, by allowing a watch of a whole prefix.
"""

from bisect import bisect_right
from collections.abc import Iterable
from contextlib import suppress

from dkv.client import Denied
from dkv.etcd.call import Call
from dkv.etcd.services.range_tree import KeyRange
from dkv.etcd.services.watch_history import read_present
from dkv.protocol.ranges import end_of_prefix


async def approve_together(call: Call, ranges: Iterable[KeyRange]) -> dict[KeyRange, int]:
    """Return ranges that the node allows, each with the version of the rights. The others may be
    allowed too: the caller must ask for each. Raises `RequestError`."""
    approved: dict[KeyRange, int] = {}
    with suppress(Denied):
        grants = dict((await call.ask("access")).result["names"]).get(call.user)
        prefixes = [b""] if grants is None else sorted(grant[0] for grant in grants)
        groups: dict[KeyRange, list[KeyRange]] = {}
        for start, end in ranges:
            if place := bisect_right(prefixes, start):
                prefix = prefixes[place - 1]
                beyond = end_of_prefix(prefixes[place - 1])
                if not beyond or b"" < end <= beyond:
                    groups.setdefault((prefix, beyond), []).append((start, end))
        for whole, parts in groups.items():
            approved |= dict.fromkeys(parts, (await read_present(call.ask, *whole)).access)
    return approved

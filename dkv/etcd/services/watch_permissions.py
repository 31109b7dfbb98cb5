"""Reauthorizes many watches of a user with few requests, after permissions have changed.

The watched ranges are grouped by the granted prefix that covers them. The grants are only a hint
for this grouping: the node makes the decision, by accepting a watch of the whole prefix.
"""

from bisect import bisect_right
from collections.abc import Iterable
from contextlib import suppress

from dkv.client import Denied
from dkv.etcd.call import Call
from dkv.etcd.services.range_tree import KeyRange
from dkv.etcd.services.watch_history import read_current_position
from dkv.protocol.ranges import end_of_prefix


async def authorize_ranges(call: Call, ranges: Iterable[KeyRange]) -> dict[KeyRange, int]:
    """Check in bulk which ranges the calling user may watch.

    Returns:
        The authorized ranges, each with the version of the permissions that allowed it. A missing
        range is not necessarily denied, and must be checked on its own.

    Raises:
        RequestError: A request to the node failed.
    """
    access_versions: dict[KeyRange, int] = {}
    with suppress(Denied):
        # "names" lists the granted key prefixes of each restricted user.
        grants = dict((await call.request("access")).result["names"]).get(call.user)
        prefixes = [b""] if grants is None else sorted(prefix for prefix, *_details in grants)
        groups: dict[KeyRange, list[KeyRange]] = {}
        for keys in ranges:
            if index := bisect_right(prefixes, keys.start):
                prefix = prefixes[index - 1]
                prefix_range = KeyRange(prefix, end_of_prefix(prefix))
                if not prefix_range.end or (keys.end and keys.end <= prefix_range.end):
                    groups.setdefault(prefix_range, []).append(keys)
        for prefix_range, covered_ranges in groups.items():
            # This sends a watch request, which raises `Denied` unless the user may read the range.
            position = await read_current_position(call.request, prefix_range)
            access_versions |= dict.fromkeys(covered_ranges, position.access_version)
    return access_versions

"""Reauthorizes many watches of a user with few requests, after permissions have changed.

The watched ranges are grouped by the readable range that covers them. The rules are only a hint
for this grouping: the node makes the decision, by accepting a watch of the whole range.
"""

from collections.abc import Iterable
from contextlib import suppress

from dkv._protocol.ranges import KeyRange
from dkv.client import Denied, Invalid
from dkv_actors.core.kv.access import ADMIN
from dkv_actors.core.messages.payloads import Caller
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.handlers.auth import read_rules
from dkv_services.etcd.handlers.watch_history import read_current_position


async def authorize_ranges(call: EtcdCall, ranges: Iterable[KeyRange]) -> dict[KeyRange, int]:
    """Check in bulk which ranges the calling user may watch.

    Returns:
        The authorized ranges, each with the version of the permissions that allowed it. A missing
        range is not necessarily denied, and must be checked on its own.

    Raises:
        RequestError: A request to the node failed.
    """
    access_versions: dict[KeyRange, int] = {}
    # A permission may start at a longer key than a watch can, which makes the watch invalid.
    with suppress(Denied, Invalid):
        rules = await read_rules(call)
        caller = Caller(call.user, ADMIN if ADMIN in rules.caller_roles else "")
        permissions = rules.access.permissions_for(caller)
        groups: dict[KeyRange, list[KeyRange]] = {}
        for keys in ranges:
            if permissions.covers(keys.start, keys.end, write=False):
                readable = KeyRange(*permissions.readable_range(keys.start))
                groups.setdefault(readable, []).append(keys)
        for readable, covered_ranges in groups.items():
            # This sends a watch request, which raises `Denied` unless the user may read the range.
            position = await read_current_position(call.execute, readable)
            access_versions |= dict.fromkeys(covered_ranges, position.access_version)
    return access_versions

"""Find out which keys a client may read, so that it does not send requests that are denied."""

from dkv._protocol.ranges import KeyRange
from dkv.client import AccessList, AsyncClient
from dkv_services.admin.access_rules import caller_permissions


async def fetch_readable_ranges(kv: AsyncClient, within: KeyRange) -> list[KeyRange]:
    """Return the parts of a range that the client may read, in order."""
    return find_readable_ranges(await kv.access.rules(), within)


def find_readable_ranges(rules: AccessList, within: KeyRange) -> list[KeyRange]:
    """Return the parts of a range that the reader of the rules may read, in order."""
    ranges: list[KeyRange] = []
    for permission in sorted(caller_permissions(rules)):
        start = max(permission.start, within.start)
        end = min(filter(None, (permission.end, within.end)), default=b"")
        if end and end <= start:
            continue
        # Like a node, count permissions that touch as one.
        if ranges and (not ranges[-1].end or start <= ranges[-1].end):
            start, last_end = ranges.pop()
            end = max(end, last_end) if end and last_end else b""
        ranges.append(KeyRange(start, end))
    return ranges

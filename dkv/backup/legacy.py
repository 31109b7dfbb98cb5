"""Convert the headers of backups that dkv 0.5 wrote. No other module knows their formats.

Records, key versions and object names are the same as today. What differs is the header of a
snapshot (formats 2 to 4, chosen by its contents), the header of a repository's other objects
(format 1), and the access rules inside both.

In 0.5, one write could span several revisions. That needs no conversion: its versions all have the
same time and are in the same object, so only a restore to an explicit revision can end inside it.

The functions raise `KeyError`, `TypeError` or `ValueError` for a malformed header.
"""

from collections.abc import Mapping
from typing import Any

from dkv.packing import pack, unpack

SNAPSHOT_FORMATS = (2, 3, 4)
SEGMENT_FORMAT = 1
ETCD_SNAPSHOT_FORMAT = 4  # The header inside a file of etcd's format had no format number.


def convert_snapshot_header(old: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a `BackupHeader`. The cluster's limits are dropped."""
    return {
        "cluster_id": old["cluster"],
        "applied_index": old["index"],
        "term": old["term"],
        "revision": old["revision"],
        "compact_revision": old["compacted"],
        "id_sum": old["row_sum"],
        "state_hash": old["state_hash"],
        "session_count": old["sessions"],
        "timestamp_ms": old["wall"],
        "leases": old["leases"],
        "access": _convert_access(old["access"]),
        "gaps": old["gaps"],
    }


def convert_segment_header(old: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a `SegmentHeader`."""
    return {
        "name": old["name"],
        "compact_revision": old["compacted"],
        "leases": old["leases"],
        "access": _convert_access(old["access"]),
    }


def _convert_access(packed: bytes) -> bytes:
    if packed == b"":
        return packed
    old = dict(unpack(packed))
    token_keys = dict(old.get("token_keys", ()))
    # The users with named roles were listed apart. Their entries in `user_roles` restrict them.
    users = sorted((*old["users"], *old.get("role_users", ())))
    return pack(
        {
            "required": old["required"],
            "names": old["names"],
            "revoked": old["revoked"],
            "users": [(name, *fields, token_keys.get(name, b"")) for name, *fields in users],
            "roles": old.get("roles", ()),
            "user_roles": old.get("user_roles", ()),
            "auth_enabled": old.get("auth_enabled", False),
        }
    )

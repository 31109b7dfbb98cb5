"""Summarize the access rules in a backup or a data directory, for display."""

from dkv.kv.access import unpack_access


def access_summary(packed: bytes) -> dict[str, int | bool]:
    """Count the grants and revocations in serialized access rules (see `dkv.kv.access`)."""
    access = unpack_access(packed)
    return {
        "grants": sum(len(permissions.grants) for permissions in access.principals.values()),
        "grants_required": access.required,
        "revocations": len(access.revoked),
    }

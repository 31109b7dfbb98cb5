"""What the commands that look into a backup or a data directory say of its grants."""

from dkv.kv.access import unpack_access


def access_summary(packed: bytes) -> dict[str, int | bool]:
    """Return the figures of a packed record of grants and revocations."""
    access = unpack_access(packed)
    return {
        "grants": sum(len(rights.grants) for rights in access.principals.values()),
        "grants_required": access.required,
        "revocations": len(access.revoked),
    }

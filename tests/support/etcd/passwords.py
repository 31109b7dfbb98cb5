"""Password hashes that are fast enough for tests."""

from nacl.pwhash import argon2id

from dkv._limits import KIB


def cheap_hash(password: str, passes: int = 1, memory_bytes: int = 8 * KIB) -> str:
    """Return an argon2id hash, by default with the lowest possible cost."""
    return argon2id.str(password.encode(), passes, memory_bytes).decode()

"""Tells a folder's prefix from a bare name, which as a prefix would also match its neighbours."""


def is_bare(name: bytes) -> bool:
    """Return whether a name ends in a letter, a digit or a character outside ASCII.

    As a prefix, the bare name `db/password` also matches `db/password-admin`.
    """
    last = name[-1:]
    return last.isalnum() or not last.isascii()

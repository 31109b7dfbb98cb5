"""Refuses the prefixes that reach further than they seem to: a bare name, and the empty one."""

from typing import Self

from dkv._errors import Code, Invalid
from dkv._protocol.ranges import end_of_prefix
from dkv._text.escaping import quote_key


class RawPrefix(bytes):
    """A prefix that stands for every key that begins with it, wherever it ends.

    `Cache`, `copy` and `revert_prefix` refuse a *bare* name, which ends in a letter, a digit or a
    character outside ASCII, because "db" would also reach "db2/host". `access.grant` takes one as
    that key and its folder. Write "db/" for the folder, or else::

        kv.copy(RawPrefix("shard"), RawPrefix("old/shard"))  # shard1, shard2, shards/…

    The empty prefix may come from an unset variable. So to delete, revert or grant all keys, pass
    `RawPrefix("")`.

    Args:
        prefix: The prefix. Text is encoded as UTF-8.
    """

    __slots__ = ()

    def __new__(cls, prefix: str | bytes) -> Self:
        if not isinstance(prefix, str | bytes):
            raise TypeError(f"a prefix must be str or bytes, not {type(prefix).__name__}")
        encoded = prefix.encode(errors="surrogateescape") if isinstance(prefix, str) else prefix
        return super().__new__(cls, encoded)

    def __repr__(self) -> str:
        return f"RawPrefix({bytes(self)!r})"


def is_bare(name: bytes) -> bool:
    """Return whether a name ends in a letter, a digit or a character outside ASCII.

    As a prefix, the bare name `db/password` also matches `db/password-admin`. A `RawPrefix` is
    meant to, so it is never bare.
    """
    last = name[-1:]
    return (last.isalnum() or not last.isascii()) and not isinstance(name, RawPrefix)


def check_prefix(prefix: bytes, alternative: str = "") -> bytes:
    """Refuse a bare name such as "db" as a prefix, because it would also reach "db2".

    Args:
        prefix: The prefix, which may be a `RawPrefix`.
        alternative: A further remedy for the message, as a sentence.

    Returns:
        The prefix as plain bytes.

    Raises:
        Invalid: The prefix is a bare name.
    """
    if is_bare(prefix):
        message = (
            f"the prefix {quote_key(prefix)} also covers its neighbours, such as "
            f"{quote_key(prefix + b'2')}; write {quote_key(prefix + b'/')} for the folder, or "
            f"dkv.RawPrefix({quote_key(prefix)}) if you mean every key that begins like that"
        )
        raise Invalid(Code.BAD_REQUEST, f"{message}. {alternative}" if alternative else message)
    return bytes(prefix)


def check_not_empty(prefix: bytes, verb: str) -> bytes:
    """Return a prefix as it is, or raise `Invalid` if it may `verb` all keys by accident."""
    if not prefix and not isinstance(prefix, RawPrefix):
        raise Invalid(
            Code.BAD_REQUEST,
            f'the prefix is empty, which would {verb} all keys; pass dkv.RawPrefix("") if you mean '
            "that",
        )
    return prefix


def granted_ranges(name: bytes) -> list[tuple[bytes, bytes]]:
    """Return the key ranges of a grant: a prefix, or for a bare name, that key and its folder."""
    if is_bare(name):
        folder = name + b"/"
        return [(name, name + b"\0"), (folder, end_of_prefix(folder))]
    return [(bytes(name), end_of_prefix(name))]


def removed_ranges(name: bytes) -> list[tuple[bytes, bytes]]:
    """Return the key ranges that a name may have been granted as, whether raw or not."""
    return list(dict.fromkeys(granted_ranges(RawPrefix(name)) + granted_ranges(name)))

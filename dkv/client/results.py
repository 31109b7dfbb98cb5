"""What the methods of a client return."""

from typing import Any, NamedTuple


class Written(NamedTuple):
    """The result of a put. `key_revision` is the revision of this put: use it for `expected`, and
    to watch what follows. `revision` is the store's, which is higher if later writes shared the
    message. `node` is the node that answered."""

    revision: int
    key_revision: int
    node: str


class Deleted(NamedTuple):
    """The result of a delete. `count` is the number of deleted keys. `more`: the range has more
    keys to delete."""

    revision: int
    count: int
    more: bool
    node: str


class Item(NamedTuple):
    """A key and its value, None if only keys were asked for.

    `created` is the revision at which the key was created, `version` the number of puts since then.
    `author` is the certificate name of the client that put it, and `wall` the time (Unix ms).
    A list has these two only with the option `full`. `lease` is the id of the key's lease, 0 if it
    has none."""

    key: bytes
    value: bytes | None
    key_revision: int
    created: int
    version: int
    author: str = ""
    wall: int = 0
    lease: int = 0


Difference = tuple[Item | None, Item | None]  # a key at two revisions; None: it was absent


class Page(NamedTuple):
    """One page of a list, as of `revision`. `token` is needed to get the next page; b"": this was
    the last. With the option `total`, that is the number of keys in this page and all later
    ones."""

    items: tuple[Item, ...]
    count: int
    revision: int
    token: bytes
    total: int | None = None


class LeaseInfo(NamedTuple):
    """A lease as the cluster knows it. `ttl` and `left` are seconds; `left` may be a second too
    high, so it is only for people. `owner` is the certificate name that granted it. `count` is the
    number of its keys."""

    id: int
    ttl: float
    left: float
    owner: str
    count: int
    keys: tuple[bytes, ...]


class SpaceRow(NamedTuple):
    """Number and bytes of the keys that begin with `name`, and the bytes of their old versions."""

    name: bytes
    keys: int
    live_bytes: int
    history_bytes: int


class Grant(NamedTuple):
    """The right to read the keys with a prefix (b"": all keys); with `write`, also to change them.
    `author` is the admin who gave it, and `wall` the time (Unix ms)."""

    prefix: bytes
    write: bool
    author: str
    wall: int


class Revocation(NamedTuple):
    """It covers the certificates of `name` whose serial is at most `serial`, and all certificates
    of the public `key`, unless that is empty. It is kept at least until `until` (Unix seconds).
    `author` and `wall` are as in `Grant`."""

    name: str
    serial: int
    until: int
    key: bytes
    author: str
    wall: int


class User(NamedTuple):
    """A name that may use the etcd port. `password` is the argon2id hash of its password; it is
    empty if there is none, and for callers who are no admins. `serial` says when the password was
    set (Unix ms). `author` and `wall` are as in `Grant`."""

    name: str
    role: str
    password: str
    serial: int
    author: str
    wall: int


class Response(NamedTuple):
    """The result of an operation as docs/protocol.md describes it, and the store's revision when it
    was answered. That may be the revision of a later write in the same message."""

    result: Any
    revision: int


class AccessList(NamedTuple):
    """Who may do what. Each of `names` has only its grants, even if there are none. Any other name
    has what its role gives; if grants are `required`, nothing. Admins are never restricted.
    `version` is another number after any change."""

    required: bool
    names: dict[str, tuple[Grant, ...]]
    revoked: tuple[Revocation, ...]
    users: tuple[User, ...] = ()
    version: int = 0


class Event(NamedTuple):
    """One change of a key, from a watch or from its history. `kind` is one of

    - "put": the fields are those of `Item`;
    - "delete": `lease` is set if the end of that lease was the reason; `author` is "" if it
      expired;
    - "reset": changes were missed; forget all keys, the present ones follow;
    - "progress": every change up to `revision` was told.

    `previous` is what the key was before, if the watch has asked for it. `last`: no further event
    of this revision, or of the initial keys, follows; what was told so far is a state that
    existed."""

    kind: str
    key: bytes = b""
    value: bytes | None = None
    revision: int = 0
    created: int = 0
    version: int = 0
    author: str = ""
    wall: int = 0
    lease: int = 0
    previous: Item | None = None
    last: bool = True


def parse_event(item: tuple[Any, ...], previous: Item | None = None, last: bool = True) -> Event:
    """Make an event of the fields of an `Item`."""
    return Event._make(("delete" if item[1] is None else "put", *item[:8], previous, last))

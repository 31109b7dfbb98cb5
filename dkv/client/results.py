"""The types that client methods build from the results in `dkv.protocol.results`."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from dkv.protocol.results import Item

RecordT = TypeVar("RecordT", bound=NamedTuple)


class Written(NamedTuple):
    """The result of a `put` operation.

    Attributes:
        revision: The store's revision. It is above `mod_revision` if later writes were sent in the
            same message.
        mod_revision: The revision of this put. Use it for `expected`, or to watch later changes.
        node: The name of the node that responded.
    """

    revision: int
    mod_revision: int
    node: str


class Deleted(NamedTuple):
    """The result of a `delete` operation.

    Attributes:
        revision: The store's revision.
        count: The number of deleted keys.
        node: The name of the node that responded.
    """

    revision: int
    count: int
    node: str


class Difference(NamedTuple):
    """The states of one key at two revisions.

    Attributes:
        old: The item at the first revision, or None if the key did not exist.
        new: The item at the second revision, or None if the key did not exist.
    """

    old: Item | None
    new: Item | None


class Page(NamedTuple):
    """One page of a key range.

    Attributes:
        items: The items, sorted by key.
        count: The number of keys in this page, or in the range with the option `count_only`.
        revision: The revision at which the page was read.
        token: The token for the next page. It is empty on the last page.
        total: With the option `total`, the number of keys in this page and all later pages.
    """

    items: tuple[Item, ...]
    count: int
    revision: int
    token: bytes
    total: int | None = None


class LeaseInfo(NamedTuple):
    """The cluster's view of a lease.

    Attributes:
        id: The lease id.
        ttl: The granted time to live, in seconds.
        remaining: Seconds until it expires. This may be a second too high, so only display it.
        owner: The certificate name of the client that was granted the lease. It is empty if the
            lease was imported from etcd.
        count: The number of attached keys.
        keys: The attached keys. `Client.leases` returns only the first four.
    """

    id: int
    ttl: float
    remaining: float
    owner: str
    count: int
    keys: tuple[bytes, ...]


class RangePermission(NamedTuple):
    """A role's permission to access a range of keys.

    Attributes:
        start: The first key.
        end: The exclusive end, or empty if the range has no upper bound.
        write: Whether the keys may be written as well as read.
        author: The admin who added the permission.
        timestamp_ms: When the permission was added, in Unix milliseconds.
    """

    start: bytes
    end: bytes
    write: bool
    author: str
    timestamp_ms: int


class Revocation(NamedTuple):
    """An entry of the certificate revocation list.

    Attributes:
        name: The name in the revoked certificates.
        serial: Certificates with that name and at most this serial number are revoked.
        until: The entry is kept at least until this time, in Unix seconds.
        key: If not empty, all certificates for this public key are revoked too.
        author: The admin who added the entry.
        timestamp_ms: When the entry was added, in Unix milliseconds.
    """

    name: str
    serial: int
    until: int
    key: bytes
    author: str
    timestamp_ms: int


class User(NamedTuple):
    """A user of either protocol.

    Attributes:
        name: The user name.
        roles: The assigned roles. A certificate may carry one more.
        password: The Argon2id or bcrypt hash. It is empty if the user has no password, or
            if the caller is not an admin.
        serial: When the password was set, in Unix milliseconds.
        author: The admin who last changed the user.
        timestamp_ms: When the user was last changed, in Unix milliseconds.
    """

    name: str
    roles: tuple[str, ...]
    password: str
    serial: int
    author: str
    timestamp_ms: int


class Response(NamedTuple):
    """The result of `Client.execute`.

    Attributes:
        result: The operation's raw result, as docs/protocol.md describes it.
        revision: The store's revision when the node responded. It may be the revision of a later
            write in the same message.
    """

    result: Any
    revision: int


class AccessList(NamedTuple):
    """The access rules. Only an admin receives those of other users.

    Attributes:
        users: The users, sorted by name.
        roles: The permissions of each role, except the built-in roles.
        revoked: The certificate revocation list.
        auth_enabled: Whether even open etcd-compatible ports require a user.
        version: A number that changes whenever the rules change.
        caller_roles: All roles of the client that read the rules, including its certificate's.
    """

    users: tuple[User, ...]
    roles: Mapping[str, tuple[RangePermission, ...]]
    revoked: tuple[Revocation, ...]
    auth_enabled: bool
    version: int
    caller_roles: tuple[str, ...]

    @property
    def is_admin(self) -> bool:
        """Whether the client that read the rules is an admin."""
        return "admin" in self.caller_roles


class Event(NamedTuple):
    """A change of a key, or a notification from a watch.

    Attributes:
        kind: "put", "delete", "reset" or "progress". A reset means that changes were missed, so
            discard all cached keys; the current keys follow as puts. A progress event means that
            every change up to `revision` has been delivered.
        key: The key that changed.
        value: The new value, or None for a delete.
        revision: The revision of the change.
        create_revision: The revision that created the key.
        version: The number of puts since the key was created.
        author: The certificate name of the client that made the change. It is empty if the key's
            lease expired.
        timestamp_ms: The wall-clock time of the change, in Unix milliseconds.
        lease: For a put, the key's lease. For a delete, the lease whose expiry or revocation
            caused it. Otherwise 0.
        prev_kv: The item before the change, if the watch has the option `prev_kv`.
        last: Whether this is the last event of its revision, or of the initial keys. If so, the
            events up to here add up to a state that the store really had.
    """

    kind: str
    key: bytes = b""
    value: bytes | None = None
    revision: int = 0
    create_revision: int = 0
    version: int = 0
    author: str = ""
    timestamp_ms: int = 0
    lease: int = 0
    prev_kv: Item | None = None
    last: bool = True

    @property
    def text(self) -> str | None:
        """The new value, decoded as UTF-8, or None if the event is not a put.

        Raises:
            ValueError: The value is not valid UTF-8.
        """
        return None if self.value is None else self.value.decode()

    def json(self) -> Any:
        """Parse the new value as JSON.

        Returns:
            The result of `json.loads`, or None if the event is not a put.

        Raises:
            ValueError: The value is not valid JSON.
        """
        text = self.text
        return None if text is None else json.loads(text)


def parse_record(record_type: type[RecordT], fields: Sequence[Any]) -> RecordT:
    """Convert a protocol array to a named tuple, ignoring fields that a newer node has appended."""
    return record_type(*fields[: len(record_type._fields)])


def to_event(item: Item, last: bool = True, prev_kv: Item | None = None) -> Event:
    """Build a put event, or a delete event if the item has no value."""
    kind = "delete" if item.value is None else "put"
    # Positional arguments are faster, and this runs for every event of a watch.
    return Event(
        kind,
        item.key,
        item.value,
        item.mod_revision,
        item.create_revision,
        item.version,
        item.author,
        item.timestamp_ms,
        item.lease,
        prev_kv,
        last,
    )

"""The results of operations, shared by the node, the client, the etcd port and the tools.

The field order of an `ArrayResult` and the field names of a `MapResult` are part of the client
protocol (docs/protocol.md). Readers ignore fields that a newer node adds. In a paginated result,
`token` requests the next page and is empty on the last page.
"""

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from msgspec import Struct, convert, defstruct, structs

from dkv._protocol.long_history import Floor
from dkv._text.missing_attribute import MissingAttribute


class ArrayResult(Struct, array_like=True, gc=False, frozen=True):
    """A result, or a part of one, that is an array on the wire."""

    @classmethod
    def from_wire(cls, result: object) -> Self:
        """Convert a decoded array. Raises `msgspec.ValidationError` if it has the wrong shape.

        :meta private:
        """
        return convert(result, cls)


class MapResult(Struct, frozen=True):
    """The result of an operation that returns a map."""

    @classmethod
    def from_wire(cls, result: object) -> Self:
        """Convert a decoded map. Raises `msgspec.ValidationError` if a field has the wrong type.

        :meta private:
        """
        return convert(result, cls)


# -- Keys ------------------------------------------------------------------------------------------
class BriefItem(ArrayResult, frozen=True):
    """The part of an `Item` that `list` sends without `full`, unless the key has a lease."""

    key: bytes
    value: bytes | None
    mod_revision: int
    create_revision: int
    version: int


class Item(BriefItem, frozen=True):
    """A key with its value and metadata.

    Attributes:
        key: The key.
        value: The value, or None if only keys were requested.
        mod_revision: The revision of the last put.
        create_revision: The revision that created the key.
        version: The number of puts since the key was created.
        author: The certificate name of the client that wrote the value. A `list` operation
            returns it only with the option `full`.
        timestamp_ms: The time of the put, in Unix milliseconds. A `list` operation returns
            it only with the option `full`.
        lease: The id of the key's lease, or 0.
    """

    author: str = ""
    timestamp_ms: int = 0
    lease: int = 0

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8.

        Raises:
            ValueError: The value is not valid UTF-8, or only keys were requested.
        """
        if self.value is None:
            raise ValueError("the item has no value; read it without `keys_only`")
        return self.value.decode()

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The result of `json.loads`.

        Raises:
            ValueError: The value is not valid JSON, or only keys were requested.
        """
        return json.loads(self.text)

    if not TYPE_CHECKING:
        revision = MissingAttribute("use `mod_revision`")


# A `get` returns an item without its key, which the caller knows.
GetResult = defstruct(
    "GetResult", [(part.name, part.type) for part in structs.fields(Item)[1:]], bases=(ArrayResult,)
)
_GET_FIELD_COUNT = len(GetResult.__struct_fields__)


def item_from_get(key: bytes, result: Sequence[Any]) -> Item:
    """Combine a key with the decoded result of a `get` that found it."""
    return Item(key, *result[:_GET_FIELD_COUNT])


class BriefListResult(ArrayResult, frozen=True):
    """The part of a `ListResult` that a node sends without the argument `total`."""

    items: Sequence[Item]
    count: int
    token: bytes


class ListResult(BriefListResult, frozen=True):
    """One page of the keys in a range.

    Attributes:
        items: The items, sorted by key.
        count: The number of keys on the page, or in the whole range with `count_only`.
        token: Requests the next page.
        total: The number of keys on this and all later pages, if the request set `total`.
        current_revision: The store's latest revision, if the request set `total`.
    """

    total: int = 0
    current_revision: int = 0


class HistoryResult(ArrayResult, frozen=True):
    """One page of a key's versions, newest first. A deletion has no value.

    Attributes:
        versions: The versions.
        token: Requests the next page.
        compact_revision: The oldest readable revision, or 0 if nothing is compacted. None if the
            node is too old to report it.
        compact_timestamp_ms: The Unix time from which the history is complete: when
            `compact_revision` was written or, if it changed no key, when the next change was.
            0 if nothing is compacted, or if no such change exists yet.
        feature_level: The cluster's feature level, or 0 if it is below 8.
    """

    versions: Sequence[Item]
    token: bytes
    compact_revision: int | None = None
    compact_timestamp_ms: int = 0
    feature_level: int = 0


class ChangesResult(ArrayResult, frozen=True):
    """One page of the changes in a range, in key order.

    Attributes:
        items: Two for each key that differs: its earlier item or None, and its last change, which
            has the `version` 0 if it is a deletion. With `all_versions`, all changes instead, with
            each key's newest first.
        token: Requests the next page.
        cuts: The floors in this page's part of the range that are above `after`. The page omits
            their keys or, with `all_versions`, what they have lost.
        hidden: With `skip_hidden`, the prefixes of the hidden folders that may have changed.
    """

    items: Sequence[Item | None]
    token: bytes
    cuts: Sequence[Floor]
    hidden: Sequence[bytes]


class HistoryStartResult(ArrayResult, frozen=True):
    """Where the history of a range begins.

    Attributes:
        floors: The floors, which together cover the range.
        revision: With `timestamp_ms`, a revision that was current then for every key whose floor is
            not above it. It is 0 if the changes before that time have no times.
    """

    floors: Sequence[Floor]
    revision: int


class DeleteRangeResult(ArrayResult, frozen=True):
    """The number of deleted keys, and whether the range still contains keys."""

    deleted: int
    more: bool


class BranchResult(ArrayResult, frozen=True):
    """Whether a transaction's compares held, and the results of the branch that was executed."""

    succeeded: bool
    results: list[Any]


class TxnResult(BranchResult, frozen=True):
    """A top-level transaction's result, with the new revision and the number of changed keys."""

    revision: int
    change_count: int


# -- Watches ---------------------------------------------------------------------------------------
# A `watch` reports the version of the access rules only to a caller that sends the version it
# knows. A caller that knows none yet sends this placeholder, which never equals a real version.
UNKNOWN_ACCESS_VERSION = 1


class WatchEvent(Item, frozen=True):
    """A change of a key. A deletion has no value.

    Attributes:
        sub_revision: The index of the change within its revision.
        prev_kv: The item that it replaced, if there was one and the request set `prev_kv`.
    """

    sub_revision: int = 0
    prev_kv: Item | None = None


class LockHolder(ArrayResult, frozen=True):
    """The key that holds a lock, in the responding node's state.

    Attributes:
        lease: The id of its lease.
        mod_revision: The revision of its last write.
        age_ms: The cluster time from that write to the last entry that the node has applied.
    """

    lease: int
    mod_revision: int
    age_ms: int


NO_LOCK_HOLDER = LockHolder(lease=0, mod_revision=0, age_ms=0)


class WatchResult(ArrayResult, frozen=True):
    """One response to a `watch` request.

    Attributes:
        events: The changes, in order. Each is a `WatchEvent` in wire format, so that code which
            only follows the cursors does not pay for converting them.
        cursor: The position after the events, at which the next poll continues.
        complete_revision: The last revision whose events have all been delivered.
        is_at_revision_end: False if the events stop in the middle of a revision.
        access_version: The version of the access rules if the request tracks it, otherwise 0.
        start_cursor: The position before the events, by which a client detects a lost response.
        more: Whether another response to the same request follows.
        lock_holder: The holder of the request's `lock`, or `NO_LOCK_HOLDER`.
    """

    events: Sequence[Any]
    cursor: bytes
    complete_revision: int
    is_at_revision_end: bool
    access_version: int
    start_cursor: bytes
    more: bool
    lock_holder: LockHolder = NO_LOCK_HOLDER


# -- Sessions, leases and locks --------------------------------------------------------------------
class OpenSessionResult(ArrayResult, frozen=True):
    """The id of a new session, and the idle time after which it expires."""

    session: int
    ttl_ms: int


class LeaseStatus(ArrayResult, frozen=True):
    """One lease. `keys` may be only a subset of its `key_count` keys."""

    id: int
    ttl_ms: int
    remaining_ms: int
    owner: str
    key_count: int
    keys: tuple[bytes, ...]


class LeasesResult(ArrayResult, frozen=True):
    """One page of all leases, or one lease with a page of its keys."""

    leases: list[LeaseStatus]
    token: bytes


class TakenKey(ArrayResult, frozen=True):
    """A key that `take` has marked.

    Attributes:
        key: The key.
        value: Its value.
        note: The value of its note, or None if it has none.
        was_abandoned: Whether it had a marker without a lease.
    """

    key: bytes
    value: bytes
    note: bytes | None
    was_abandoned: bool


class TakeResult(ArrayResult, frozen=True):
    """The result of `take`.

    Attributes:
        items: The keys, in the order of their names.
        next: The name of the first key that is free or was not examined, even beyond `end`. It is
            None if there is no such key.
        ttl_ms: The TTL of the lease if this operation has granted it, or else 0.
        timestamp_ms: The leader's clock, in Unix time.
    """

    items: list[TakenKey]
    next: bytes | None
    ttl_ms: int
    timestamp_ms: int


class LockQueueResult(ArrayResult, frozen=True):
    """A summary of a lock's queue.

    Attributes:
        length: The number of contenders.
        first: The lease id of the holder, or 0.
        predecessor: The lease id of the contender ahead of the given one, or 0.
    """

    length: int
    first: int
    predecessor: int


# -- Maintenance -----------------------------------------------------------------------------------
class CompactResult(ArrayResult, frozen=True):
    """The oldest revision that is still readable."""

    compact_revision: int


class HashResult(ArrayResult, frozen=True):
    """The hexadecimal state hash after the log entry at `index`."""

    index: int
    hash: str


class SpaceRow(ArrayResult, frozen=True):
    """The storage that the keys under one prefix use.

    Attributes:
        prefix: The prefix.
        key_count: The number of keys.
        live_bytes: The size of their current versions.
        history_bytes: The size of their old versions and tombstones.
    """

    prefix: bytes
    key_count: int = 0
    live_bytes: int = 0
    history_bytes: int = 0


def add_space(totals: dict[bytes, SpaceRow], row: SpaceRow) -> None:
    """Add a row to the total of its prefix."""
    total = totals.get(row.prefix) or SpaceRow(row.prefix)
    totals[row.prefix] = SpaceRow(
        row.prefix,
        total.key_count + row.key_count,
        total.live_bytes + row.live_bytes,
        total.history_bytes + row.history_bytes,
    )


class SpaceResult(ArrayResult, frozen=True):
    """One page of storage statistics. A prefix may recur on later pages."""

    rows: list[SpaceRow]
    token: bytes


class BackupLease(NamedTuple):
    """A lease in a backup. It has no deadline, because a restore restarts every TTL."""

    lease: int
    ttl_ms: int
    owner: str


class LeaseGroup(NamedTuple):
    """The leases of one owner, whose name would otherwise take most of a backup's first part."""

    owner: str
    ids: list[int]
    ttls_ms: list[int]


def ungroup_leases(groups: list[LeaseGroup]) -> list[BackupLease]:
    """Return the leases of all groups, sorted by id."""
    return sorted(
        BackupLease(lease, ttl_ms, group.owner)
        for group in groups
        for lease, ttl_ms in zip(group.ids, group.ttls_ms, strict=True)
    )


class BackupMetadata(MapResult, frozen=True):
    """The header of a full backup. `dkv_services.backup.file_format` documents the fields."""

    cluster_id: bytes
    applied_index: int
    term: int
    revision: int
    compact_revision: int
    id_sum: int
    state_hash: int
    session_count: int
    access: bytes
    gaps: tuple[tuple[int, int], ...]
    leases: list[LeaseGroup]
    unused_leases: list[LeaseGroup]  # Those without keys, which only etcd's file format stores.
    last_write_ms: int = 0  # See `ChangesMetadata`.
    terms: bytes = b""  # Likewise.
    feature_level: int = 0
    keeping_leases: tuple[int, ...] = ()
    floors: bytes = b""


class ChangesMetadata(MapResult, frozen=True):
    """The map that accompanies every part of an incremental backup.

    Attributes:
        cluster_id: The cluster id.
        applied_index: The index of the last applied log entry.
        revision: The store's current revision.
        compact_revision: The compacted revision.
        last_write_ms: The Unix time in milliseconds at which `revision` was written, or 0 if the
            store has no version of that revision.
        since_timestamp_ms: Likewise for the revision `since`.
        leases: The leases that this part's puts use, if the node still knows them.
        access_tag: The fingerprint of the current access rules.
        access: The serialized rules, or None if the request carried their tag.
        history_versions: How many versions the writes after `since` have added to the history.
        history_bytes: The size of those versions.
        terms: The recent Raft terms, serialized (`dkv_actors.core.kv.terms`).
        feature_level: The cluster's feature level, or 0 if it is below 7.
        keeping_leases: The ids of those among `leases` that keep their keys.
        floors: The serialized floors of the long history, or empty if there is none.
    """

    cluster_id: bytes
    applied_index: int
    revision: int
    compact_revision: int
    last_write_ms: int
    since_timestamp_ms: int
    leases: list[BackupLease]
    access_tag: str
    access: bytes | None
    history_versions: int
    history_bytes: int
    terms: bytes
    feature_level: int = 0
    keeping_leases: tuple[int, ...] = ()
    floors: bytes = b""


class SnapshotResult(ArrayResult, frozen=True):
    """One part of a backup.

    Attributes:
        versions: Stored versions of keys, as the arrays that docs/protocol.md describes.
        last_id: The argument `after` for the next part, or 0 if the backup is complete.
        metadata: A `BackupMetadata` in the first part of a full backup, a `ChangesMetadata` in
            every part of an incremental one, and otherwise None. The caller converts it, because
            only the request determines the type.
    """

    versions: Sequence[Any]
    last_id: int
    metadata: Any


class CommandSummary(ArrayResult, frozen=True):
    """One write in a log entry, without its value.

    Attributes:
        op: The operation's name.
        key: The key, or the start of one of `ranges`.
        author: The name of the client.
        revision: The resulting revision.
        value_bytes: The size of the values.
        session: The client's session id, or 0.
        code: "ok", or the error code with which the write was rejected.
        ranges: All that the operation may write, as pairs of start and end. Empty if that is only
            `key`.
    """

    op: str
    key: bytes
    author: str
    revision: int
    value_bytes: int
    session: int
    code: str
    ranges: tuple[tuple[bytes, bytes], ...] = ()


class EntrySummary(MapResult, frozen=True):
    """An applied log entry. The node's times are None unless it knows when the entry arrived.

    Attributes:
        index: The entry's index.
        term: The entry's term.
        kind: The entry's type.
        proposer: The node that received the commands from clients.
        size_bytes: The size of the payload.
        timestamp_ms: When the leader appended the entry, in Unix milliseconds.
        received_at_ms: When this node received it, in Unix milliseconds.
        persisted_us: The time from receiving it until it was on this node's disk.
        committed_us: The time from receiving it until this node knew it to be committed.
        applied_us: The time from receiving it until this node had applied it.
        command_count: The number of commands, regardless of the request's filters.
        commands: The commands that match the filters. Empty if the request set `brief`.
    """

    index: int
    term: int
    kind: str
    proposer: str
    size_bytes: int
    timestamp_ms: int
    received_at_ms: int | None = None
    persisted_us: int | None = None
    committed_us: int | None = None
    applied_us: int | None = None
    command_count: int = 0
    commands: Sequence[CommandSummary] = ()


class TailResult(MapResult, frozen=True):
    """The result of the `tail` operation. It is a diagnostic, and may change in any release.

    Attributes:
        items: Descriptions of applied log entries, oldest first.
        after: The argument `after` for the next call.
        first_index: The oldest index that the node can still describe. If it is above the
            requested `after` plus 1, entries were skipped.
        cluster_id: The cluster id. If it changes, start over.
        role: The node's Raft role.
        leader: The leader's name, or an empty string if unknown.
        term: The Raft term.
        last_index: The node's last log index.
        persisted_index: Its last persisted index.
        commit_index: Its commit index.
        applied_index: Its last applied index.
    """

    items: Sequence[EntrySummary]
    after: int
    first_index: int
    cluster_id: bytes
    role: str
    leader: str
    term: int
    last_index: int
    persisted_index: int
    commit_index: int
    applied_index: int


# -- Membership and authentication -----------------------------------------------------------------
class LeaderTransferResult(MapResult, frozen=True):
    """The name of the new leader."""

    leader: str


class JoinInfoResult(MapResult, frozen=True):
    """A node's cluster and how far it has come, from which a starting node decides what to do.

    Attributes:
        node: The name of the node that answers.
        stage: "empty" if the node has no data, "restored" if it has only the state from a backup,
            "member" if it has a member list, and "bootstrapped" if its cluster has begun to serve.
        trust_domain: The id in the cluster's trust file.
        cluster_token: The initial cluster token.
        initial_members: The names of the initial members.
        restore_id: Identifies the restore, if the cluster was restored from a backup.
        invited: The members that may join with a new data directory. Empty without a leader.
        feature_level: The highest level that the node supports, or 0 if it does not say.
    """

    node: str
    stage: str
    trust_domain: bytes
    cluster_token: str
    initial_members: tuple[str, ...]
    restore_id: bytes
    invited: tuple[str, ...]
    feature_level: int = 0


class WitnessResult(ArrayResult, frozen=True):
    """A node's answer to a client that is confirming the leader of a read.

    Attributes:
        testimony: Stands for the node's term and disk. Empty unless it is a voting follower.
        needed: How many different testimonies a read needs, or 0 if `testimony` is empty.
    """

    testimony: bytes
    needed: int


class AuthenticateResult(MapResult, frozen=True):
    """The client's accepted certificate, and the node's own.

    Attributes:
        name: The name in the client's certificate.
        role: Its role.
        not_after: Its expiry, in Unix seconds.
        server_certificate: The node's current server certificate, in PEM. Empty without security.
    """

    name: str
    role: str
    not_after: int
    server_certificate: bytes

"""The configuration: who is a member, who votes, and how entries of the log change that.

A member is identified by its disk id. Before the first configuration there are only names, so the
first election is unanimous: every initial member must vote (`formed_index` is 0). Its leader's
first entry, FORMED, lists the disks that voted. A majority would not be enough: n1 and n2 could
acknowledge a write, n2 be wiped, n1 be cut off, and n3 with the empty n2 would found a second
cluster that lacks the write.

A later entry, MEMBERS, holds a complete new configuration, in which one member was added, removed
or changed (thesis §4.1), so the majorities before and after overlap. It takes effect when it is in
the log, and no longer if it is truncated. It also has the feature level (`dkv.release`) that all
members know; a node without it cannot be a member.

    invited   a record without a disk: the node has not come yet
    learner   receives all entries, but does not count for a majority (§4.2.1)
    voter     counts
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from dkv.ids import UNKNOWN
from dkv.messages.entries import NO_CHECKSUM, Entry, EntryKind, read_level
from dkv.packing import pack, unpack
from dkv.raft.quorum import majority
from dkv.release import BOOTSTRAP_LEVEL, MIN_SUPPORTED_LEVEL

MAX_REMOVED_MEMBERS = 64  # removed disks that are told so; letters of older ones are only ignored


class MemberRecord(NamedTuple):
    """A member. Addresses are HOST:PORT, or empty if unknown. `key` is the Curve public key and
    `certificate` its text; both are empty without security. `since` is Unix ms, to show to
    people."""

    name: str
    disk_id: int = UNKNOWN
    is_voter: bool = True
    promote: bool = False  # the disk that takes the record votes once close; see is_replaceable
    peer_address: str = ""
    client_address: str = ""
    key: bytes = b""
    certificate: bytes = b""
    added_at_ms: int = 0

    @property
    def is_replaceable(self) -> bool:
        """Whether this voter's disk may be lost, so that another disk may take its place."""
        return self.is_voter and self.promote


@dataclass(frozen=True)
class Configuration:
    """`index` is that of the entry with this configuration (0: none). `removed` are former
    members."""

    records: tuple[MemberRecord, ...]
    formed_index: int = 0
    formed_checksum: bytes = NO_CHECKSUM  # the checksum of the FORMED entry
    opened_index: int = 0
    index: int = 0
    removed: tuple[MemberRecord, ...] = ()
    feature_level: int = BOOTSTRAP_LEVEL

    @cached_property
    def _by_name(self) -> dict[str, MemberRecord]:
        return {record.name: record for record in self.records}

    @cached_property
    def names(self) -> tuple[str, ...]:
        return tuple(record.name for record in self.records)

    @cached_property
    def voters(self) -> tuple[str, ...]:
        return tuple(record.name for record in self.records if record.is_voter)

    @cached_property
    def members(self) -> tuple[tuple[str, int], ...]:
        """(name, disk) of each member. The disk is UNKNOWN before FORMED, and until an invited node
        joins."""
        return tuple((record.name, record.disk_id) for record in self.records)

    @property
    def is_formed(self) -> bool:
        return self.formed_index > 0

    @property
    def has_obsolete_level(self) -> bool:
        """Whether the cluster is bootstrapped, at a feature level that is no longer supported."""
        return self.opened_index > 0 and self.feature_level < MIN_SUPPORTED_LEVEL

    @property
    def votes_needed(self) -> int:
        size = len(self.voters)
        return majority(size) if self.is_formed else size

    def record(self, name: str) -> MemberRecord | None:
        return self._by_name.get(name)

    def get_disk_id(self, name: str) -> int:
        """The disk of a member; UNKNOWN before FORMED, and if the name is no member's."""
        record = self._by_name.get(name)
        return UNKNOWN if record is None else record.disk_id

    def is_member(self, name: str, disk: int) -> bool:
        """Whether this is the disk of a member, learners included."""
        record = self._by_name.get(name)
        return record is not None and (not self.formed_index or record.disk_id == disk != UNKNOWN)

    def is_voter(self, name: str, disk: int) -> bool:
        """Whether votes and acknowledgements of this disk count."""
        record = self._by_name.get(name)
        return (
            record is not None
            and record.is_voter
            and (not self.formed_index or record.disk_id == disk)
        )

    @cached_property
    def spent_keys(self) -> dict[bytes, MemberRecord]:
        """Keys that removed members had and no member has now, each with its last owner."""
        present = {record.key for record in self.records}
        return {gone.key: gone for gone in self.removed if gone.key and gone.key not in present}

    def has_removed(self, disk: int) -> bool:
        return any(record.disk_id == disk for record in self.removed)


def initial_configuration(names: Iterable[str]) -> Configuration:
    """The configuration of a cluster that has not formed."""
    return Configuration(tuple(MemberRecord(name) for name in sorted(names)))


def pack_members(members: Iterable[tuple[object, ...]]) -> bytes:
    """The payload of FORMED: member records, or their first fields."""
    return pack(tuple(sorted(members)))


def pack_change(
    records: Iterable[MemberRecord],
    removed: Iterable[MemberRecord],
    level: int = MIN_SUPPORTED_LEVEL,
) -> bytes:
    """The payload of MEMBERS. It begins with the level, which the state machine reads as well
    (`dkv.messages.entries.read_level`)."""
    return pack((level, tuple(sorted(records)), tuple(removed)))


def read_records(rows: Iterable[tuple[object, ...]]) -> tuple[MemberRecord, ...]:
    return tuple(MemberRecord(*row) for row in rows)  # type: ignore[arg-type]


def apply_entry(entry: Entry, configuration: Configuration) -> Configuration:
    """The configuration after `entry` is in the log. It holds at once, until the entry is
    truncated."""
    if entry.kind == EntryKind.INITIAL_CONFIG:
        rows = unpack(entry.payload, use_list=False)
        return Configuration(read_records(rows), entry.index, entry.checksum, 0, entry.index)
    if entry.kind == EntryKind.BOOTSTRAPPED:
        level = read_level(entry.payload)
        return replace(
            configuration, opened_index=entry.index, index=entry.index, feature_level=level
        )
    if entry.kind == EntryKind.CONFIG_CHANGE:
        level, records, removed = unpack(entry.payload, use_list=False)
        return replace(
            configuration,
            records=read_records(records),
            removed=read_records(removed),
            index=entry.index,
            feature_level=level,
        )
    return configuration


def last_obsolete_index(history: Iterable[Configuration]) -> int:
    """Return the index of the entry that ended an obsolete feature level, or 0 if there is none."""
    indexes = [new.index for old, new in pairwise(history) if old.has_obsolete_level]
    return max(indexes, default=0)


class ConfigurationHistory:
    """The configuration in force, and earlier ones that a truncation may bring back.

    The first one is committed (or the initial one of the founders); the entries of the others may
    still be truncated.
    """

    def __init__(self, known: Iterable[Configuration]) -> None:
        self._known = list(known)
        assert self._known, "there are founders at least"
        self.committed = self._known[0]  # the last one that is known to be committed

    @property
    def latest(self) -> Configuration:
        return self._known[-1]

    def add(self, entry: Entry) -> Configuration:
        """Add the configuration of a new entry, if it has one. Returns the one in force."""
        new = apply_entry(entry, self.latest)
        if new is not self.latest:
            self._known.append(new)
        return self.latest

    def truncate(self, index: int) -> Configuration:
        """The entries from `index` on are gone. Returns the configuration in force."""
        while len(self._known) > 1 and self.latest.index >= index:
            self._known.pop()
        return self.latest

    def commit_to(self, commit: int) -> None:
        """Everything through `commit` is committed, so older configurations are not needed."""
        while len(self._known) > 1 and self._known[1].index <= commit:
            del self._known[0]
        self.committed = self._known[0]


def pack_configuration(config: Configuration) -> bytes:
    """The configuration as bytes, for snapshots and for a log without its head."""
    entries = (config.formed_index, config.formed_checksum, config.opened_index, config.index)
    return pack((config.feature_level, config.records, config.removed, *entries))


def unpack_configuration(packed: bytes) -> Configuration:
    fields = unpack(packed, use_list=False)
    level, present, former, formed_index, formed, opened_index, index = fields
    records = read_records(present)
    removed = read_records(former)
    return Configuration(records, formed_index, formed, opened_index, index, removed, level)

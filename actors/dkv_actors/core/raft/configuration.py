"""The cluster configuration: who is a member, who votes, and how log entries change that.

A member is identified by its name and its disk id. A node that loses its data forgets how it has
voted. It also gets a new disk id, so it cannot vote a second time under its old identity. There are
three kinds of members (section numbers refer to the Raft thesis):

    invited   was added by an operator but has not joined yet, so it has no disk id
    learner   receives all entries, but does not count towards a majority (§4.2.1)
    voter     counts towards a majority

Three kinds of log entries change the configuration. Each takes effect as soon as it is in the log,
and is undone if it is truncated (§4.1):

    INITIAL_CONFIG  records the disk ids of the initial members; see `bootstrap`
    BOOTSTRAPPED    completes the bootstrap, and sets the first feature level
    CONFIG_CHANGE   holds a complete new member list and feature level. At most one member differs
                    from the previous list, so the old and the new majorities overlap.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from dkv._ids import UNKNOWN
from dkv._packing import pack, unpack
from dkv._release import BOOTSTRAP_LEVEL, MIN_SUPPORTED_LEVEL
from dkv_actors.core.messages.entries import NO_CHECKSUM, Entry, EntryKind, read_level
from dkv_actors.core.raft.quorum import majority

# This many removed members are remembered, so that they can be notified of their removal.
# Messages from members that were removed earlier are just ignored.
MAX_REMOVED_MEMBERS = 64


class MemberRecord(NamedTuple):
    """One member of a configuration. The field order is part of the log format.

    Attributes:
        name: The node name.
        disk_id: The id of the member's data directory, or UNKNOWN if the node has not joined yet.
        is_voter: Whether the member counts towards a majority.
        promote: One stored flag with two meanings; see `awaits_promotion` and `is_replaceable`.
        peer_address: HOST:PORT of the peer port, or empty if unknown.
        client_address: HOST:PORT of the client port, or empty if unknown.
        key: The CurveZMQ public key. Empty if security is disabled.
        certificate: The certificate for `key`. Empty if security is disabled.
        added_at_ms: When the member was added, in Unix time. For display only.
    """

    name: str
    disk_id: int = UNKNOWN
    is_voter: bool = True
    promote: bool = False
    peer_address: str = ""
    client_address: str = ""
    key: bytes = b""
    certificate: bytes = b""
    added_at_ms: int = 0

    @property
    def awaits_promotion(self) -> bool:
        """Whether the leader makes this member a voter as soon as it has caught up."""
        return not self.is_voter and self.promote

    @property
    def is_replaceable(self) -> bool:
        """Whether an operator has allowed this voter to rejoin with a new disk."""
        return self.is_voter and self.promote


@dataclass(frozen=True)
class Configuration:
    """The members of the cluster as of one log entry.

    Attributes:
        records: The current members, sorted by name.
        initial_config_index: The index of the INITIAL_CONFIG entry, or 0 if there is none yet.
        initial_config_checksum: The checksum of the INITIAL_CONFIG entry, which distinguishes two
            clusters that were bootstrapped with the same settings.
        bootstrapped_index: The index of the BOOTSTRAPPED entry, or 0 if there is none yet.
        index: The index of the entry that created this configuration, or 0 before INITIAL_CONFIG.
        removed: The most recently removed members, oldest first.
        feature_level: The version of the feature set in use, which every member must support.
            BOOTSTRAP_LEVEL is a placeholder until the BOOTSTRAPPED entry sets it.
    """

    records: tuple[MemberRecord, ...]
    initial_config_index: int = 0
    initial_config_checksum: bytes = NO_CHECKSUM
    bootstrapped_index: int = 0
    index: int = 0
    removed: tuple[MemberRecord, ...] = ()
    feature_level: int = BOOTSTRAP_LEVEL

    @cached_property
    def _by_name(self) -> dict[str, MemberRecord]:
        return {record.name: record for record in self.records}

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of all members."""
        return tuple(record.name for record in self.records)

    @cached_property
    def voters(self) -> tuple[str, ...]:
        """The names of the voters."""
        return tuple(record.name for record in self.records if record.is_voter)

    @cached_property
    def members(self) -> tuple[tuple[str, int], ...]:
        """The (name, disk id) pairs of all members."""
        return tuple((record.name, record.disk_id) for record in self.records)

    @cached_property
    def retired_keys(self) -> dict[bytes, MemberRecord]:
        """The keys of removed members that no current member uses, mapped to their last owner."""
        current_keys = {record.key for record in self.records}
        return {
            record.key: record
            for record in self.removed
            if record.key and record.key not in current_keys
        }

    @property
    def has_initial_config(self) -> bool:
        """Whether the INITIAL_CONFIG entry has recorded the disk ids of the initial members."""
        return self.initial_config_index > 0

    @property
    def votes_needed(self) -> int:
        """The number of votes that win an election. The first election must be unanimous."""
        size = len(self.voters)
        return majority(size) if self.has_initial_config else size

    def record(self, name: str) -> MemberRecord | None:
        """Return the member with this name, or None."""
        return self._by_name.get(name)

    def get_disk_id(self, name: str) -> int:
        """Return a member's disk id, or UNKNOWN if there is no such member or it has none yet."""
        record = self._by_name.get(name)
        return UNKNOWN if record is None else record.disk_id

    def is_member(self, name: str, disk_id: int) -> bool:
        """Return whether a node is a member. After INITIAL_CONFIG, disk ids must match."""
        record = self._by_name.get(name)
        if record is None:
            return False
        return not self.has_initial_config or (disk_id != UNKNOWN and record.disk_id == disk_id)

    def is_voter(self, name: str, disk_id: int) -> bool:
        """Return whether a node is a voter. After INITIAL_CONFIG, disk ids must match."""
        record = self._by_name.get(name)
        if record is None or not record.is_voter:
            return False
        return not self.has_initial_config or record.disk_id == disk_id

    def has_removed(self, disk_id: int) -> bool:
        """Return whether this disk id belongs to a recently removed member."""
        return any(record.disk_id == disk_id for record in self.removed)


def initial_configuration(names: Iterable[str]) -> Configuration:
    """Return the configuration before the first election, in which only the names are known."""
    return Configuration(tuple(MemberRecord(name) for name in sorted(names)))


def apply_entry(entry: Entry, config: Configuration) -> Configuration:
    """Compute the configuration that is in effect once an entry is in the log.

    Args:
        entry: A log entry of any kind.
        config: The configuration before the entry.

    Returns:
        A new configuration, or `config` itself if the entry is not a configuration change.
    """
    if entry.kind == EntryKind.INITIAL_CONFIG:
        return Configuration(
            records=read_records(unpack(entry.payload, use_list=False)),
            initial_config_index=entry.index,
            initial_config_checksum=entry.checksum,
            index=entry.index,
        )
    if entry.kind == EntryKind.BOOTSTRAPPED:
        return replace(
            config,
            bootstrapped_index=entry.index,
            index=entry.index,
            feature_level=read_level(entry.payload),
        )
    if entry.kind == EntryKind.CONFIG_CHANGE:
        feature_level, records, removed = unpack(entry.payload, use_list=False)
        return replace(
            config,
            records=read_records(records),
            removed=read_records(removed),
            index=entry.index,
            feature_level=feature_level,
        )
    return config


class ConfigurationHistory:
    """The latest configuration, and the earlier ones that a log truncation could bring back.

    Attributes:
        committed: The newest configuration that is known to be committed, or the initial one.
    """

    def __init__(self, configs: Iterable[Configuration]) -> None:
        self._configs = list(configs)
        assert self._configs, "the initial cluster configuration is missing"
        self.committed = self._configs[0]

    @property
    def latest(self) -> Configuration:
        """The configuration in effect, which may not be committed yet."""
        return self._configs[-1]

    def add(self, entry: Entry) -> Configuration:
        """Apply a newly appended entry, and return the latest configuration."""
        config = apply_entry(entry, self.latest)
        if config is not self.latest:
            self._configs.append(config)
        return self.latest

    def truncate(self, index: int) -> Configuration:
        """Undo the entries from `index` on, and return the latest remaining configuration."""
        while len(self._configs) > 1 and self.latest.index >= index:
            self._configs.pop()
        return self.latest

    def commit_to(self, commit_index: int) -> None:
        """Discard the configurations that a committed configuration has superseded."""
        while len(self._configs) > 1 and self._configs[1].index <= commit_index:
            del self._configs[0]
        self.committed = self._configs[0]


def pack_members(members: Iterable[tuple[object, ...]]) -> bytes:
    """Encode the payload of an INITIAL_CONFIG entry. Records may omit trailing fields."""
    return pack(tuple(sorted(members)))


def pack_change(
    records: Iterable[MemberRecord],
    removed: Iterable[MemberRecord],
    feature_level: int = MIN_SUPPORTED_LEVEL,
) -> bytes:
    """Encode the payload of a CONFIG_CHANGE entry.

    The feature level comes first, so that the state machine can read it without knowing the rest.
    """
    return pack((feature_level, tuple(sorted(records)), tuple(removed)))


def read_records(rows: Iterable[tuple[Any, ...]]) -> tuple[MemberRecord, ...]:
    """Convert decoded msgpack arrays to member records."""
    return tuple(MemberRecord(*row) for row in rows)


def pack_configuration(config: Configuration) -> bytes:
    """Encode a configuration for a reader that lacks its log entries, as after a snapshot."""
    return pack(
        (
            config.feature_level,
            config.records,
            config.removed,
            config.initial_config_index,
            config.initial_config_checksum,
            config.bootstrapped_index,
            config.index,
        )
    )


def unpack_configuration(data: bytes) -> Configuration:
    """Decode the result of `pack_configuration`."""
    fields = unpack(data, use_list=False)
    (
        level,
        records,
        removed,
        initial_config_index,
        initial_config_checksum,
        bootstrapped_index,
        index,
    ) = fields
    return Configuration(
        records=read_records(records),
        initial_config_index=initial_config_index,
        initial_config_checksum=initial_config_checksum,
        bootstrapped_index=bootstrapped_index,
        index=index,
        removed=read_records(removed),
        feature_level=level,
    )

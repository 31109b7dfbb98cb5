"""How log entries change the cluster configuration, and how truncation undoes the changes.

A new cluster knows only its members' names. The INITIAL_CONFIG entry binds each name to a disk id,
and the BOOTSTRAPPED entry completes the bootstrap.
"""

from dataclasses import replace

from dkv._release import BOOTSTRAP_LEVEL, CURRENT_RELEASE
from dkv_actors.core.messages.entries import (
    NO_CHECKSUM,
    Entry,
    EntryKind,
    create_entry,
    pack_bootstrapped,
)
from dkv_actors.core.raft.configuration import (
    Configuration,
    ConfigurationHistory,
    MemberRecord,
    apply_entry,
    initial_configuration,
    pack_change,
    pack_members,
)

DISK_IDS = {"n1": 11, "n2": 12, "n3": 13}
INITIAL_CONFIG_ENTRY = create_entry(
    NO_CHECKSUM,
    index=2,
    term=1,
    kind=EntryKind.INITIAL_CONFIG,
    cluster_time_ms=0,
    timestamp_ms=0,
    payload=pack_members(DISK_IDS.items()),
)
BOOTSTRAPPED_ENTRY = create_entry(
    INITIAL_CONFIG_ENTRY.checksum,
    index=3,
    term=1,
    kind=EntryKind.BOOTSTRAPPED,
    cluster_time_ms=0,
    timestamp_ms=0,
    payload=pack_bootstrapped(CURRENT_RELEASE.level),
)
NAMES_ONLY_CONFIG = initial_configuration(("n3", "n1", "n2"))
RECORDS = tuple(MemberRecord(name, disk_id) for name, disk_id in DISK_IDS.items())
LEARNER = MemberRecord(
    "n4",
    14,
    is_voter=False,
    promote=True,  # It becomes a voter once it has caught up.
    peer_address="h:1",
    client_address="h:2",
    key=b"k",
    added_at_ms=5,
)


def build_config_change(
    index: int, *records: MemberRecord, removed: tuple[MemberRecord, ...] = ()
) -> Entry:
    return create_entry(
        BOOTSTRAPPED_ENTRY.checksum,
        index=index,
        term=1,
        kind=EntryKind.CONFIG_CHANGE,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=pack_change(records, removed),
    )


def bootstrapped_config() -> Configuration:
    return apply_entry(BOOTSTRAPPED_ENTRY, apply_entry(INITIAL_CONFIG_ENTRY, NAMES_ONLY_CONFIG))


def test_first_election_is_unanimous_and_later_ones_are_not() -> None:
    assert NAMES_ONLY_CONFIG.votes_needed == 3
    assert apply_entry(INITIAL_CONFIG_ENTRY, NAMES_ONLY_CONFIG).votes_needed == 2


def test_initial_config_entry_binds_voters_to_disk_ids() -> None:
    assert NAMES_ONLY_CONFIG.is_voter("n2", 99)
    assert not NAMES_ONLY_CONFIG.is_voter("n4", 99)
    config = apply_entry(INITIAL_CONFIG_ENTRY, NAMES_ONLY_CONFIG)
    assert config.is_voter("n2", 12)
    assert not config.is_voter("n2", 99)
    assert NAMES_ONLY_CONFIG.get_disk_id("n2") == 0
    assert config.get_disk_id("n2") == 12
    assert config.get_disk_id("n4") == 0


def test_learner_is_non_voting_member_and_invited_node_is_no_member() -> None:
    """An invited node has been added by an operator, but has not joined yet."""
    invited_node = LEARNER._replace(name="n5", disk_id=0)
    config = apply_entry(
        build_config_change(4, *RECORDS, LEARNER, invited_node), bootstrapped_config()
    )
    assert config.is_member("n4", 14)
    assert not config.is_voter("n4", 14)
    assert not config.is_member("n4", 15)
    assert not config.is_member("n5", 0)
    assert (config.votes_needed, config.voters) == (2, ("n1", "n2", "n3"))
    assert config.record("n4") == LEARNER


def test_change_keeps_bootstrap_fields_and_records_removed_members() -> None:
    config = apply_entry(
        build_config_change(4, *RECORDS[:2], removed=RECORDS[2:]), bootstrapped_config()
    )
    assert config.initial_config_checksum == INITIAL_CONFIG_ENTRY.checksum
    assert config.bootstrapped_index == 3
    assert config.index == 4
    assert config.has_removed(13)
    assert not config.has_removed(12)
    assert config.votes_needed == 2


def test_truncation_restores_previous_configuration() -> None:
    assert bootstrapped_config() == Configuration(
        RECORDS, 2, INITIAL_CONFIG_ENTRY.checksum, 3, 3, feature_level=CURRENT_RELEASE.level
    )
    config_history = ConfigurationHistory([NAMES_ONLY_CONFIG])
    for entry in (INITIAL_CONFIG_ENTRY, BOOTSTRAPPED_ENTRY, build_config_change(4, *RECORDS[:2])):
        config_history.add(entry)
    assert config_history.latest.names == ("n1", "n2")
    assert config_history.truncate(5).index == 4
    assert config_history.truncate(4) == bootstrapped_config()
    assert config_history.truncate(3) == replace(
        bootstrapped_config(), bootstrapped_index=0, index=2, feature_level=BOOTSTRAP_LEVEL
    )
    assert config_history.truncate(1) == NAMES_ONLY_CONFIG


def test_committed_configuration_follows_commit_index() -> None:
    config_history = ConfigurationHistory([NAMES_ONLY_CONFIG])
    for entry in (INITIAL_CONFIG_ENTRY, BOOTSTRAPPED_ENTRY, build_config_change(4, *RECORDS[:2])):
        config_history.add(entry)
    config_history.commit_to(1)
    assert config_history.committed == NAMES_ONLY_CONFIG
    config_history.commit_to(3)
    assert config_history.committed == bootstrapped_config()
    assert config_history.latest.index == 4
    config_history.commit_to(9)
    assert config_history.committed is config_history.latest


def test_other_entries_change_nothing() -> None:
    for kind in (EntryKind.NOOP, EntryKind.COMMANDS, EntryKind.EXPIRE, EntryKind.STATE_HASH):
        entry = create_entry(
            BOOTSTRAPPED_ENTRY.checksum,
            index=4,
            term=1,
            kind=kind,
            cluster_time_ms=0,
            timestamp_ms=0,
            payload=b"",
        )
        assert apply_entry(entry, bootstrapped_config()) == bootstrapped_config()

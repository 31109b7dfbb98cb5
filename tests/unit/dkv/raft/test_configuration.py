"""The configuration: names vote until FORMED, disks afterwards, as far as the log goes."""

from dataclasses import replace

from dkv.messages.entries import NO_CHECKSUM, Entry, EntryKind, create_entry
from dkv.raft.configuration import (
    Configuration,
    ConfigurationHistory,
    MemberRecord,
    apply_entry,
    initial_configuration,
    pack_change,
    pack_members,
)

DISKS = {"n1": 11, "n2": 12, "n3": 13}
FORMED = create_entry(
    NO_CHECKSUM,
    index=2,
    term=1,
    kind=EntryKind.INITIAL_CONFIG,
    cluster_time_ms=0,
    wall_ms=0,
    payload=pack_members(DISKS.items()),
)
OPENED = create_entry(
    FORMED.checksum,
    index=3,
    term=1,
    kind=EntryKind.BOOTSTRAPPED,
    cluster_time_ms=0,
    wall_ms=0,
    payload=b"",
)
UNFORMED = initial_configuration(("n3", "n1", "n2"))
RECORDS = tuple(MemberRecord(name, disk) for name, disk in DISKS.items())
LEARNER = MemberRecord(
    "n4",
    14,
    is_voter=False,
    promote=True,
    peer_address="h:1",
    client_address="h:2",
    key=b"k",
    added_at_ms=5,
)


def members(index: int, *records: MemberRecord, removed: tuple[MemberRecord, ...] = ()) -> Entry:
    return create_entry(
        OPENED.checksum,
        index=index,
        term=1,
        kind=EntryKind.CONFIG_CHANGE,
        cluster_time_ms=0,
        wall_ms=0,
        payload=pack_change(records, removed),
    )


def opened() -> Configuration:
    return apply_entry(OPENED, apply_entry(FORMED, UNFORMED))


def test_the_first_election_is_unanimous_and_later_ones_are_not() -> None:
    assert UNFORMED.votes_needed == 3
    assert apply_entry(FORMED, UNFORMED).votes_needed == 2


def test_before_formed_any_disk_of_a_member_counts_and_afterwards_only_its_own() -> None:
    assert UNFORMED.is_voter("n2", 99)
    assert not UNFORMED.is_voter("n4", 99)
    formed = apply_entry(FORMED, UNFORMED)
    assert formed.is_voter("n2", 12)
    assert not formed.is_voter("n2", 99)
    assert (UNFORMED.get_disk_id("n2"), formed.get_disk_id("n2"), formed.get_disk_id("n4")) == (
        0,
        12,
        0,
    )


def test_a_learner_is_a_member_without_a_vote_and_an_invited_node_is_not_a_member() -> None:
    invited = LEARNER._replace(name="n5", disk_id=0)
    config = apply_entry(members(4, *RECORDS, LEARNER, invited), opened())
    assert config.is_member("n4", 14)
    assert not config.is_voter("n4", 14)
    assert not config.is_member("n4", 15)
    assert not config.is_member("n5", 0)
    assert (config.votes_needed, config.voters) == (2, ("n1", "n2", "n3"))
    assert config.record("n4") == LEARNER


def test_a_change_keeps_the_formation_and_lists_removed_members() -> None:
    config = apply_entry(members(4, *RECORDS[:2], removed=RECORDS[2:]), opened())
    assert (config.initial_config_checksum, config.bootstrapped_index, config.index) == (
        FORMED.checksum,
        3,
        4,
    )
    assert config.has_removed(13)
    assert not config.has_removed(12)
    assert config.votes_needed == 2


def test_a_configuration_holds_from_its_entry_until_that_is_truncated() -> None:
    assert opened() == Configuration(RECORDS, 2, FORMED.checksum, 3, 3)
    config_history = ConfigurationHistory([UNFORMED])
    for entry in (FORMED, OPENED, members(4, *RECORDS[:2])):
        config_history.add(entry)
    assert config_history.latest.names == ("n1", "n2")
    assert config_history.truncate(5).index == 4
    assert config_history.truncate(4) == opened()
    assert config_history.truncate(3) == replace(opened(), bootstrapped_index=0, index=2)
    assert config_history.truncate(1) == UNFORMED


def test_a_committed_configuration_is_settled() -> None:
    config_history = ConfigurationHistory([UNFORMED])
    for entry in (FORMED, OPENED, members(4, *RECORDS[:2])):
        config_history.add(entry)
    config_history.commit_to(1)
    assert config_history.committed == UNFORMED
    config_history.commit_to(3)
    assert config_history.committed == opened()
    assert config_history.latest.index == 4
    config_history.commit_to(9)
    assert config_history.committed is config_history.latest


def test_other_entries_change_nothing() -> None:
    for kind in (EntryKind.NOOP, EntryKind.COMMANDS, EntryKind.EXPIRE, EntryKind.STATE_HASH):
        assert (
            apply_entry(
                create_entry(
                    OPENED.checksum,
                    index=4,
                    term=1,
                    kind=kind,
                    cluster_time_ms=0,
                    wall_ms=0,
                    payload=b"",
                ),
                opened(),
            )
            == opened()
        )

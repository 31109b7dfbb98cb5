"""The configuration: names vote until FORMED, disks afterwards, as far as the log goes."""

from dataclasses import replace

from dkv.messages.entries import NO_CHECKSUM, Entry, Kind, follow
from dkv.raft.configuration import (
    Configuration,
    ConfigurationHistory,
    MemberRecord,
    after,
    initial_members,
    pack_change,
    pack_members,
)

DISKS = {"n1": 11, "n2": 12, "n3": 13}
FORMED = follow(NO_CHECKSUM, (2, 1, Kind.FORMED, 0, 0, pack_members(DISKS.items())))
OPENED = follow(FORMED.checksum, (3, 1, Kind.OPENED, 0, 0, b""))
UNFORMED = initial_members(("n3", "n1", "n2"))
RECORDS = tuple(MemberRecord(name, disk) for name, disk in DISKS.items())
LEARNER = MemberRecord(
    "n4", 14, voting=False, promote=True, peer="h:1", client="h:2", key=b"k", since=5
)


def members(index: int, *records: MemberRecord, removed: tuple[MemberRecord, ...] = ()) -> Entry:
    return follow(OPENED.checksum, (index, 1, Kind.MEMBERS, 0, 0, pack_change(records, removed)))


def opened() -> Configuration:
    return after(OPENED, after(FORMED, UNFORMED))


def test_the_first_election_is_unanimous_and_later_ones_are_not() -> None:
    assert UNFORMED.votes_needed == 3
    assert after(FORMED, UNFORMED).votes_needed == 2


def test_before_formed_any_disk_of_a_member_counts_and_afterwards_only_its_own() -> None:
    assert UNFORMED.counts("n2", 99)
    assert not UNFORMED.counts("n4", 99)
    formed = after(FORMED, UNFORMED)
    assert formed.counts("n2", 12)
    assert not formed.counts("n2", 99)
    assert (UNFORMED.disk_of("n2"), formed.disk_of("n2"), formed.disk_of("n4")) == (0, 12, 0)


def test_a_learner_is_a_member_without_a_vote_and_an_invited_node_is_not_a_member() -> None:
    invited = LEARNER._replace(name="n5", disk=0)
    config = after(members(4, *RECORDS, LEARNER, invited), opened())
    assert config.holds("n4", 14)
    assert not config.counts("n4", 14)
    assert not config.holds("n4", 15)
    assert not config.holds("n5", 0)
    assert (config.votes_needed, config.voters) == (2, ("n1", "n2", "n3"))
    assert config.record("n4") == LEARNER


def test_a_change_keeps_the_formation_and_lists_removed_members() -> None:
    config = after(members(4, *RECORDS[:2], removed=RECORDS[2:]), opened())
    assert (config.formed, config.opened_index, config.index) == (FORMED.checksum, 3, 4)
    assert config.has_removed(13)
    assert not config.has_removed(12)
    assert config.votes_needed == 2


def test_a_configuration_holds_from_its_entry_until_that_is_truncated() -> None:
    assert opened() == Configuration(RECORDS, 2, FORMED.checksum, 3, 3)
    config_history = ConfigurationHistory([UNFORMED])
    for entry in (FORMED, OPENED, members(4, *RECORDS[:2])):
        config_history.add(entry)
    assert config_history.now.names == ("n1", "n2")
    assert config_history.truncate(5).index == 4
    assert config_history.truncate(4) == opened()
    assert config_history.truncate(3) == replace(opened(), opened_index=0, index=2)
    assert config_history.truncate(1) == UNFORMED


def test_a_committed_configuration_is_settled() -> None:
    config_history = ConfigurationHistory([UNFORMED])
    for entry in (FORMED, OPENED, members(4, *RECORDS[:2])):
        config_history.add(entry)
    config_history.settle(1)
    assert config_history.settled == UNFORMED
    config_history.settle(3)
    assert config_history.settled == opened()
    assert config_history.now.index == 4
    config_history.settle(9)
    assert config_history.settled is config_history.now


def test_other_entries_change_nothing() -> None:
    for kind in (Kind.NOOP, Kind.COMMANDS, Kind.TICK, Kind.AGREED):
        assert after(follow(OPENED.checksum, (4, 1, kind, 0, 0, b"")), opened()) == opened()

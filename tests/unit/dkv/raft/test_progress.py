"""Replication progress of a member at its leader: its match never falls, and it has a window."""

import pytest

from dkv.messages.entries import WINDOW_BYTES
from dkv.raft.progress import MAX_INFLIGHT_MESSAGES, Progress

DISK = 7


def replicating(match: int = 10) -> Progress:
    progress = Progress("n2", match + 1, 0)
    progress.record_ack(DISK, match)
    return progress


def test_only_one_probe_is_under_way() -> None:
    progress = Progress("n2", 11, 0)
    assert progress.can_send
    progress.record_sent(15, 100, 0)
    assert (progress.can_send, progress.has_inflight, progress.next_index) == (False, True, 11)
    assert progress.record_ack(DISK, 15) == 0
    assert (progress.can_send, progress.has_inflight, progress.next_index) == (True, False, 16)


def test_match_never_falls() -> None:
    progress = replicating(10)
    progress.record_ack(DISK, 4)
    progress.record_ack(DISK, 10)
    assert (progress.match_index, progress.next_index) == (10, 11)
    progress.probe_from(3)
    assert (progress.match_index, progress.next_index) == (10, 11)


def test_the_window_closes_by_letters_and_opens_with_acknowledgements() -> None:
    progress = replicating(10)
    for index in range(11, 11 + MAX_INFLIGHT_MESSAGES):
        assert progress.can_send
        progress.record_sent(index, 1, 0)
    assert not progress.can_send
    progress.record_ack(DISK, 11)
    assert progress.can_send


def test_the_window_closes_by_bytes_however_few_letters() -> None:
    progress = replicating(10)
    progress.record_sent(11, WINDOW_BYTES - 1, 0)
    states = [progress.can_send]
    progress.record_sent(12, 1, 0)
    states.append(progress.can_send)
    progress.record_ack(DISK, 12)
    assert [*states, progress.can_send] == [True, False, True]


def test_probing_again_forgets_the_letters_in_flight() -> None:
    progress = replicating(10)
    for index in range(11, 20):
        progress.record_sent(index, WINDOW_BYTES, 0)
    assert (progress.can_send, progress.next_index) == (False, 20)
    progress.probe_from(15)
    assert (progress.can_send, progress.has_inflight, progress.next_index) == (True, False, 15)


def test_nothing_is_sent_while_older_entries_are_being_fetched() -> None:
    progress = replicating(10)
    progress.fetch_index = 11
    assert not progress.can_send


def test_a_new_disk_does_not_inherit_the_acknowledgements_of_the_old_one() -> None:
    with pytest.raises(AssertionError):
        replicating(10).record_ack(DISK + 1, 11)

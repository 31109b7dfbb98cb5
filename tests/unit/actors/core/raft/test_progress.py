"""The leader's view of a follower's replication: probing, match index and in-flight window."""

import pytest

from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.raft.progress import MAX_INFLIGHT_MESSAGES, Progress

# The id of the follower's data directory.
DISK_ID = 7


def create_progress(match_index: int = 10) -> Progress:
    """Return the progress of a follower that has left the probe state."""
    progress = Progress("n2", match_index + 1, now_us=0)
    progress.record_ack(DISK_ID, match_index)
    return progress


def test_only_one_probe_is_in_flight() -> None:
    progress = Progress("n2", next_index=11, now_us=0)
    assert progress.can_send
    progress.record_sent(last_index=15, size=100, now_us=0)
    assert (progress.can_send, progress.has_inflight, progress.next_index) == (False, True, 11)
    # `record_ack` returns the time at which the acknowledged message was sent.
    assert progress.record_ack(DISK_ID, 15) == 0
    assert (progress.can_send, progress.has_inflight, progress.next_index) == (True, False, 16)


def test_match_index_never_decreases() -> None:
    progress = create_progress(10)
    progress.record_ack(DISK_ID, 4)
    progress.record_ack(DISK_ID, 10)
    assert (progress.match_index, progress.next_index) == (10, 11)
    progress.probe_from(3)
    assert (progress.match_index, progress.next_index) == (10, 11)


def test_window_limits_in_flight_messages() -> None:
    progress = create_progress(10)
    for index in range(11, 11 + MAX_INFLIGHT_MESSAGES):
        assert progress.can_send
        progress.record_sent(index, size=1, now_us=0)
    assert not progress.can_send
    progress.record_ack(DISK_ID, 11)
    assert progress.can_send


def test_window_limits_in_flight_bytes() -> None:
    progress = create_progress(10)
    progress.record_sent(last_index=11, size=WINDOW_BYTES - 1, now_us=0)
    states = [progress.can_send]
    progress.record_sent(last_index=12, size=1, now_us=0)
    states.append(progress.can_send)
    progress.record_ack(DISK_ID, 12)
    assert [*states, progress.can_send] == [True, False, True]


def test_probing_resets_in_flight_window() -> None:
    progress = create_progress(10)
    for index in range(11, 20):
        progress.record_sent(index, WINDOW_BYTES, now_us=0)
    assert (progress.can_send, progress.next_index) == (False, 20)
    progress.probe_from(15)
    assert (progress.can_send, progress.has_inflight, progress.next_index) == (True, False, 15)


def test_nothing_is_sent_while_older_entries_are_being_fetched() -> None:
    progress = create_progress(10)
    progress.fetch_index = 11  # The leader is reading the entries from index 11 on from its disk.
    assert not progress.can_send


def test_acknowledgement_from_different_disk_id_fails_assertion() -> None:
    with pytest.raises(AssertionError):
        create_progress(10).record_ack(DISK_ID + 1, 11)

"""The intervals and timeouts of a node."""

from typing import NamedTuple

from dkv._limits import MS, SECOND

STALL_US = 3 * SECOND  # A part of a node is stalled if one step takes longer.


class Timing(NamedTuple):
    """Raft's intervals and timeouts, in microseconds (Raft thesis §3.9, §6.2, §9.6).

    Attributes:
        heartbeat_us: Interval between heartbeats.
        election_us_min: Lower bound of the randomized election timeout.
        election_us_max: Upper bound of the randomized election timeout.
        step_down_us: A leader steps down if no quorum has responded for this long.
        append_delay_us: How long the leader may delay entries and commit notifications for
            followers that it does not need for a quorum, in order to batch them.
        append_delay_us_max: How far that delay may grow while a quorum keeps committing entries.
    """

    heartbeat_us: int = 100 * MS
    election_us_min: int = 500 * MS
    election_us_max: int = 1_000 * MS
    step_down_us: int = 1_000 * MS
    append_delay_us: int = 10 * MS
    append_delay_us_max: int = 40 * MS

"""The state of a failover: the election that follows when the leader is known to have exited.

Raft avoids split votes with random election timeouts (thesis §3.4). When the leader's process
exits, however, all followers find out at about the same time, and none of them waits. They rank
each other instead, and grant pre-votes only to the best candidate that they know of.

Ranks decide only who campaigns, so Raft's safety does not depend on them. The best candidate may be
unable to win, for example in a partition. A failover therefore lasts for at most the minimum
election timeout, after which the random timeouts take over. `dkv_actors.core.raft.election` has the
rules.
"""

from typing import NamedTuple

from dkv_actors.core.timing import Timing

_RETRIES_PER_HEARTBEAT = 4


class Rank(NamedTuple):
    """Orders the candidates for `term`. The most up-to-date log wins, and the name breaks ties."""

    term: int
    last_term: int
    last_index: int
    name: str


class Failover:
    """One node's view of a failover. Unlike a role, it can span several terms.

    Attributes:
        deadline_us: When the failover ends even without a new leader, in monotonic microseconds.
        retry_interval_us: How soon a pre-vote without a result, or a split vote, is repeated.
        best_rank: The rank of the best other candidate that has asked this node for a pre-vote.
    """

    def __init__(self, now_us: int, timing: Timing) -> None:
        self.deadline_us = now_us + timing.election_us_min
        self.retry_interval_us = timing.heartbeat_us // _RETRIES_PER_HEARTBEAT
        self.best_rank = Rank(term=0, last_term=0, last_index=0, name="")

    def record_candidate(self, rank: Rank) -> None:
        """Record that a candidate of this rank has asked for a pre-vote."""
        self.best_rank = max(self.best_rank, rank)

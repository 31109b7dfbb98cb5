"""Compares the replicas: collects the state hashes that voters report to the leader.

They report at regular entries, and at the first entry of each leader. A hash covers everything ever
written, so a new leader finds again what the one before it had found, also after restarts.

The hash that a majority of all voters has is written into the log. A replica whose hash differs
then stops, before anyone trusts its state. If hashes differ and none has a majority, nobody knows
which replica is right. Then all go on, and people are told.
"""

from collections import Counter
from collections.abc import Sequence

from dkv.raft.quorum import majority

_INDEXES_MAX = 8

Voter = tuple[str, int]  # name and disk


class ReportedHashes:
    """The reports for the last eight indexes. `first` is the leader's first entry."""

    def __init__(self, first: int) -> None:
        self._first = first
        self._reports: dict[int, dict[Voter, int]] = {}  # index → voter → state hash
        self._announced: set[int] = set()

    def take(self, index: int, voter: Voter, state_hash: int) -> None:
        if index < self._first:
            return
        self._reports.setdefault(index, {})[voter] = state_hash
        while len(self._reports) > _INDEXES_MAX:
            oldest = min(self._reports)
            del self._reports[oldest]
            self._announced.discard(oldest)

    def to_announce(self, index: int, voters: Sequence[Voter]) -> int | None:
        """Return, once, the hash that a majority of the voters has; else None. At the leader's
        first entry it is returned only if a voter differs, so that an election costs one entry."""
        counts = Counter(self._at(index, voters).values())
        if index in self._announced or max(counts.values(), default=0) < majority(len(voters)):
            return None
        if index == self._first and len(counts) == 1:
            return None
        self._announced.add(index)
        return counts.most_common(1)[0][0]

    def split(self, voters: Sequence[Voter]) -> tuple[str, ...]:
        """Return the names of the voters among which hashes have differed since a majority last
        agreed."""
        names: set[str] = set()
        for index in sorted(self._reports, reverse=True):
            hashes = self._at(index, voters)
            counts = Counter(hashes.values())
            if max(counts.values(), default=0) >= majority(len(voters)):
                break
            if len(counts) > 1:
                names.update(hashes)
        return tuple(sorted(names))

    def _at(self, index: int, voters: Sequence[Voter]) -> dict[str, int]:
        reports = self._reports.get(index, {})
        return {voter[0]: reports[voter] for voter in voters if voter in reports}

"""Compares the replicas: collects the state hashes that voters report to the leader.

They report at regular entries, and at the first entry of each leader. A hash covers everything ever
written, so a new leader finds again what the one before it had found, also after restarts.

The hash that a majority of all voters has is written into the log. A replica whose hash differs
then stops, before anyone trusts its state. If hashes differ and none has a majority, nobody knows
which replica is right. Then all go on, and people are told.
"""

from collections import Counter
from collections.abc import Sequence

from dkv.messages.address import Local, Peer
from dkv.messages.entries import EntryKind, pack_state_hash
from dkv.messages.messages import LogLine, StateHashed
from dkv.raft import leader
from dkv.raft.core import Raft
from dkv.raft.quorum import majority
from dkv.raft.roles import Leader

_INDEXES_MAX = 8

Voter = tuple[str, int]  # name and disk


class ReportedHashes:
    """The reports for the last eight indexes. `first` is the leader's first entry."""

    def __init__(self, first: int) -> None:
        self._first = first
        self._reports: dict[int, dict[Voter, int]] = {}  # index → voter → state hash
        self._announced: set[int] = set()

    def add(self, index: int, voter: Voter, state_hash: int) -> None:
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


class HashComparison:
    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._own: StateHashed | None = None  # this node's latest one, unless it led then
        self._lead: Leader | None = None  # the leadership to which the next two belong
        self._reported = ReportedHashes(0)
        self._differing: tuple[str, ...] = ()

    @property
    def differing(self) -> tuple[str, ...]:
        """The voters whose states differ without a majority; () unless this node leads."""
        return self._differing if self._lead is self._raft.role else ()

    def report(self, peer: Peer, msg: StateHashed) -> None:
        """A leader counts the hash, also a repeated one, because the voters may have changed.
        Another node sends its own to the leader; that of a third node comes too late."""
        raft = self._raft
        role = self._raft.role
        if not isinstance(role, Leader):
            if peer == raft.me:
                self._own = msg
                self.repeat()
        elif raft.config.is_voter(peer.name, peer.disk_id) and msg.index <= raft.commit_index:
            if role is not self._lead:
                self._reported = ReportedHashes(role.first)
                self._differing = ()
                self._lead = role
            self._reported.add(msg.index, (peer.name, peer.disk_id), msg.state_hash)
            agreed = self._reported.to_announce(msg.index, self._voters())
            if agreed is not None:
                leader.append(raft, role, EntryKind.STATE_HASH, pack_state_hash(msg.index, agreed))
            self._log_split()

    def repeat(self) -> None:
        """With each regular heartbeat: a follower's report may have been lost with a connection,
        and a leader's voters may have changed."""
        role = self._raft.role
        if self.differing:
            self._log_split()
        elif self._own and role.leader and not isinstance(role, Leader):
            self._raft.send(role.leader, self._own)

    def _voters(self) -> list[Voter]:
        config = self._raft.config
        return [(name, config.get_disk_id(name)) for name in config.voters]

    def _log_split(self) -> None:
        """Log when replicas begin or cease to differ without a majority."""
        before = self._differing
        self._differing = self._reported.split(self._voters())
        if self._differing == before:
            return
        if self._differing:
            message = (
                f"the state hashes of {', '.join(self._differing)} differ, and no majority agrees "
                'so far: clients may get different answers from them. See "Replicas differ" in '
                "docs/operations/recovery.md"
            )
            self._raft.send(Local.EVENT_LOOP, LogLine("error", "replicas_differ", message))
        else:
            message = "the replicas no longer differ without a majority; one that is outvoted ends"
            self._raft.send(Local.EVENT_LOOP, LogLine("info", "replicas_agree", message))

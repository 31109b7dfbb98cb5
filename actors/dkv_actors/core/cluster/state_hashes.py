"""Detects diverged replicas by comparing hashes of their state.

Every voter reports its state hash to the leader at regular log indexes, and at the first entry of
each term. A hash covers everything ever written, so a new leader rediscovers any divergence that
its predecessor had found, even after restarts.

When a majority of the voters agrees, the leader appends their hash to the log. A replica with a
different hash stops when it applies that entry. If the hashes differ and none has a majority,
nobody knows which replica is right. Then all replicas keep running, and the leader logs an error.

Comparing with the leader's hash would stop the healthy followers of a faulty leader. Stopping at
any mismatch would end the cluster although a third member could still show who is right.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import LogLine, StateHashed
from dkv_actors.core.messages.payloads import pack_state_hash
from dkv_actors.core.raft import proposals
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.quorum import majority
from dkv_actors.core.raft.roles import Leader

_MAX_TRACKED_INDEXES = 8


class Voter(NamedTuple):
    """A voter. One whose disk was replaced is a different voter."""

    name: str
    disk_id: int


class ReportedHashes:
    """The most recent hashes that were reported to a leader whose term began at `first_index`."""

    def __init__(self, first_index: int) -> None:
        self._first_index = first_index
        self._hashes_by_index: dict[int, dict[Voter, int]] = {}
        self._announced_indexes: set[int] = set()

    def add(self, index: int, voter: Voter, state_hash: int) -> None:
        """Record a voter's hash at a log index. Indexes from earlier terms are ignored."""
        if index < self._first_index:
            return
        self._hashes_by_index.setdefault(index, {})[voter] = state_hash
        while len(self._hashes_by_index) > _MAX_TRACKED_INDEXES:
            oldest_index = min(self._hashes_by_index)
            del self._hashes_by_index[oldest_index]
            self._announced_indexes.discard(oldest_index)

    def take_majority_hash(self, index: int, voters: Sequence[Voter]) -> int | None:
        """Return the majority's hash if it should be appended to the log, once per index."""
        counts = Counter(self._hashes_at(index, voters).values())
        if index in self._announced_indexes or not _has_majority(counts, voters):
            return None
        # Hashes are reported after every election. If they all agree, no replica needs to be
        # stopped, so the extra log entry is omitted.
        if index == self._first_index and len(counts) == 1:
            return None
        self._announced_indexes.add(index)
        [(state_hash, _count)] = counts.most_common(1)
        return state_hash

    def find_diverged(self, voters: Sequence[Voter]) -> tuple[str, ...]:
        """Return the names of the voters with conflicting hashes since a majority last agreed."""
        names: set[str] = set()
        for index in sorted(self._hashes_by_index, reverse=True):
            hashes = self._hashes_at(index, voters)
            counts = Counter(hashes.values())
            if _has_majority(counts, voters):
                break
            if len(counts) > 1:
                names.update(name for name, _disk_id in hashes)
        return tuple(sorted(names))

    def _hashes_at(self, index: int, voters: Sequence[Voter]) -> dict[Voter, int]:
        hashes = self._hashes_by_index.get(index, {})
        return {voter: hashes[voter] for voter in voters if voter in hashes}


def _has_majority(hash_counts: Counter[int], voters: Sequence[Voter]) -> bool:
    return max(hash_counts.values(), default=0) >= majority(len(voters))


class StateHashChecker:
    """Reports this node's hashes while it is a follower, and compares hashes while it leads."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._own_report: StateHashed | None = None
        # The reports and the diverged voters are valid only while `_leader` is the current role.
        self._leader: Leader | None = None
        self._reports = ReportedHashes(0)
        self._diverged_voters: tuple[str, ...] = ()

    @property
    def diverged_voters(self) -> tuple[str, ...]:
        """The voters whose hashes conflict without a majority. Empty unless this node leads."""
        return self._diverged_voters if self._leader is self._raft.role else ()

    def handle_report(self, sender: Peer, msg: StateHashed) -> None:
        """Compare a hash if this node is the leader. Otherwise forward this node's own hash."""
        raft = self._raft
        if isinstance(raft.role, Leader):
            if raft.config.is_voter(sender.name, sender.disk_id) and msg.index <= raft.commit_index:
                self._compare(raft.role, Voter(sender.name, sender.disk_id), msg)
        elif sender == raft.me:
            self._own_report = msg
            self._send_own_report()

    def on_heartbeat(self) -> None:
        """Recheck a divergence, as the voters may have changed, or resend this node's report."""
        if self.diverged_voters:
            self._update_divergence()
        else:
            self._send_own_report()

    def _send_own_report(self) -> None:
        role = self._raft.role
        if self._own_report and role.leader and not isinstance(role, Leader):
            self._raft.send(role.leader, self._own_report)

    def _compare(self, leader: Leader, voter: Voter, msg: StateHashed) -> None:
        """Evaluate a report, even a repeated one, because the voters may have changed."""
        if leader is not self._leader:
            self._leader = leader
            self._reports = ReportedHashes(leader.first_index)
            self._diverged_voters = ()
        self._reports.add(msg.index, voter, msg.state_hash)
        majority_hash = self._reports.take_majority_hash(msg.index, self._voters())
        if majority_hash is not None:
            payload = pack_state_hash(msg.index, majority_hash)
            proposals.append_entry(self._raft, leader, EntryKind.STATE_HASH, payload)
        self._update_divergence()

    def _voters(self) -> list[Voter]:
        config = self._raft.config
        return [Voter(name, config.get_disk_id(name)) for name in config.voters]

    def _update_divergence(self) -> None:
        """Recompute `diverged_voters`, and log any change."""
        names = self._reports.find_diverged(self._voters())
        if names == self._diverged_voters:
            return
        self._diverged_voters = names
        if names:
            message = (
                f"data inconsistency detected: the state hashes of {', '.join(names)} differ and "
                "no majority agrees, so clients may read different values from different "
                "members. See docs/operations/runbooks.md#dkvreplicasdiverged"
            )
            self._raft.send(
                Local.EVENT_LOOP,
                LogLine(severity="error", reason="replicas_diverged", message=message),
            )
        else:
            message = (
                "state hash conflict resolved; any member that still differs from the majority "
                "will exit"
            )
            self._raft.send(
                Local.EVENT_LOOP,
                LogLine(severity="info", reason="replicas_consistent", message=message),
            )

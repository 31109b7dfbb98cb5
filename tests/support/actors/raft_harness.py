"""Drives one node's Raft core without a network or disk.

Tests deliver messages and inspect the outbox, a list of (destination, message) pairs.

A turn handles one batch of messages and then produces the outbox.
"""

from random import Random
from typing import Any

from dkv._limits import MS
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.address import Instant, Local, Peer
from dkv_actors.core.messages.entries import Entry, EntryKind, LogPosition, create_entry
from dkv_actors.core.messages.messages import (
    AppendEntries,
    DiskAck,
    Heartbeat,
    Persist,
    Persisted,
    PreVoteResponse,
    ReplicatedEntry,
    VoteResponse,
)
from dkv_actors.core.raft import handlers, proposals, turn
from dkv_actors.core.raft.configuration import Configuration, MemberRecord, initial_configuration
from dkv_actors.core.raft.core import Raft, RecoveredState
from dkv_actors.core.raft.log_writer import WriteRequest
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.raft.settings import RETENTION, LogRetention, RaftSettings

# Each peer has a name, the id of its data directory (disk id) and the id of its run (boot id).
N1 = Peer("n1", 11, 101)
N2 = Peer("n2", 12, 102)
N3 = Peer("n3", 13, 103)
MEMBERS = (("n1", 11), ("n2", 12), ("n3", 13))
# Stands in for the checksum of the entry that holds the initial configuration.
BOOTSTRAP_CHECKSUM = bytes(7) + b"f"
CONFIG = Configuration(
    tuple(MemberRecord(*member) for member in MEMBERS),
    1,
    BOOTSTRAP_CHECKSUM,
    1,
    feature_level=CURRENT_RELEASE.level,
)


def build_log(*terms: int) -> list[Entry]:
    """Return a log with the fixed first (genesis) entry, and one entry for each of `terms`."""
    entries = [
        create_entry(
            bytes(8),
            index=1,
            term=0,
            kind=EntryKind.GENESIS,
            cluster_time_ms=0,  # The replicated clock that expires leases.
            timestamp_ms=0,
            payload=b"",
        )
    ]
    for term in terms:
        entries.append(
            create_entry(
                entries[-1].checksum,
                index=len(entries) + 1,
                term=term,
                kind=EntryKind.COMMANDS,
                cluster_time_ms=0,
                timestamp_ms=0,
                payload=b"of %d" % term,
            )
        )
    return entries


def build_entry(term: int, payload: bytes = b"") -> ReplicatedEntry:
    return ReplicatedEntry(term, EntryKind.COMMANDS, 0, 0, payload or b"of %d" % term)


def build_recovered_state(
    *terms: int, term: int = 0, commit: int = 1, bootstrapped: bool = True
) -> RecoveredState:
    """Return the state that n1 recovers from a log with these terms.

    `term` is the current term, and `commit` the commit index. Unless the cluster is `bootstrapped`,
    its members are known only by name, without disk ids.
    """
    entries = build_log(*terms)
    initial_config = initial_configuration(name for name, _disk in MEMBERS)
    return RecoveredState(
        name="n1",
        disk_id=11,
        joining=False,
        term=term or max(terms, default=0),
        voted_for=0,
        base=LogPosition(0, 0, bytes(8)),  # The last compacted entry: none yet.
        term_runs=tuple((entry.index, entry.term) for entry in entries),  # Where terms begin.
        entries=tuple(entries),
        config_history=(CONFIG if bootstrapped else initial_config,),
        commit_index=commit,
        applied_index=1,
        cluster_time_ms=0,
    )


class RaftHarness:
    """The Raft core of n1 in a cluster of three, starting from a log with the given terms.

    A `config` replaces those three voters. A node that is `joining` was added to a cluster.
    """

    def __init__(
        self,
        *terms: int,
        term: int = 0,
        commit: int = 1,
        bootstrapped: bool = True,
        joining: bool = False,
        config: Configuration | None = None,
        retention: LogRetention | None = RETENTION,
    ) -> None:
        start = build_recovered_state(*terms, term=term, commit=commit, bootstrapped=bootstrapped)
        configs = (config,) if config else start.config_history
        start = start._replace(joining=joining, config_history=configs)
        self.raft = Raft(start, 101, RaftSettings(retention=retention), Random(1))
        self.counters = self.raft.counters
        self.raft.peers = {"n2": N2, "n3": N3}  # Normally learned from incoming messages.
        self.raft.start()
        self.finish_turn()

    def receive(self, peer: Peer, *messages: Any) -> list[tuple[Any, Any]]:
        """Handle these messages in one turn, and return the outbox."""
        for msg in messages:
            handlers.receive(self.raft, peer, msg)
        return self.finish_turn()

    def propose(self, peer: Peer, batch: int = 1) -> list[tuple[Any, Any]]:
        """Append a proposal from `peer` to this leader's log, and return the outbox."""
        leader = self.raft.role
        assert isinstance(leader, Leader)
        proposals.append_proposal(self.raft, leader, peer, batch, EntryKind.COMMANDS, b"command")
        return self.finish_turn()

    def finish_turn(self) -> list[tuple[Any, Any]]:
        if self.raft.needs_maintenance or self.raft.now.us >= self.raft.role.deadline:
            turn.run_timers(self.raft)
            turn.run_maintenance(self.raft)
        turn.finish(self.raft)
        return self.raft.take_outbox()

    def wait(self, us: int) -> list[tuple[Any, Any]]:
        self.raft.start_turn(Instant(self.raft.now.us + us, 0))
        return self.finish_turn()

    def persist(self) -> list[tuple[Any, Any]]:
        """Acknowledge all pending log writes, and return the outbox."""
        return self.receive(N1, Persisted(self.raft.log_writer.sequence))

    def append(
        self, *terms: int, prev: int, term: int, commit: int = 0, match: int = 0
    ) -> AppendEntries:
        """Build an AppendEntries that follows index `prev` of this node's log.

        It has one entry for each of `terms`. `term`, `commit` and `match` are the leader's term,
        its commit index, and its match index for this node.
        """
        tail = self.raft.log
        prev_entry = tail.get(prev)
        prev_checksum = prev_entry.checksum if prev_entry else bytes(8)
        prev_term = prev_entry.term if prev_entry else term
        return AppendEntries(
            term, prev, prev_term, prev_checksum, tuple(map(build_entry, terms)), commit, match, 0
        )

    def heartbeat(self, acknowledged: tuple[DiskAck, ...] = ()) -> Heartbeat:
        """Return a heartbeat of this node's term, with the index that each disk has acked."""
        return Heartbeat(self.raft.term, 1, 1, 0, 0, acknowledged)

    def become_leader(self) -> None:
        """Win an election with the vote of n2."""
        self.wait(2_000 * MS)
        self.receive(N2, PreVoteResponse(self.raft.term, self.raft.term + 1, True))
        self.receive(N1, VoteResponse(self.raft.term, True))
        self.receive(N2, VoteResponse(self.raft.term, True))
        assert isinstance(self.raft.role, Leader)


def sent_to(peer: Any, outbox: list[tuple[Any, Any]]) -> list[Any]:
    return [msg for destination, msg in outbox if destination == peer]


def persist_requests(outbox: list[tuple[Any, Any]]) -> list[Persist]:
    return [msg.persist for msg in sent_to(Local.LOG, outbox) if isinstance(msg, WriteRequest)]


def sent_after_sync(outbox: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Return the (peer, message) pairs that are sent only once the log has synced."""
    requests = [msg for msg in sent_to(Local.LOG, outbox) if isinstance(msg, WriteRequest)]
    return [pair for write in requests for pair in write.send_after_sync]

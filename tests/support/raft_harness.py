"""One node's Raft without a network: tests pass in letters, and see what it sends."""

from random import Random
from typing import Any

from dkv.limits import MS, RETENTION, LogRetention
from dkv.messages.address import Instant, Local, Peer
from dkv.messages.entries import Entry, EntryKind, LogPosition, create_entry
from dkv.messages.messages import (
    AppendEntries,
    DiskAck,
    Heartbeat,
    Persist,
    Persisted,
    PreVoteResponse,
    ReplicatedEntry,
    VoteResponse,
)
from dkv.raft import handlers, turn
from dkv.raft.configuration import Configuration, MemberRecord, initial_configuration
from dkv.raft.core import Raft, RecoveredState
from dkv.raft.log_writer import WriteRequest
from dkv.raft.roles import Leader
from dkv.raft.settings import RaftSettings

N1 = Peer("n1", 11, 101)
N2 = Peer("n2", 12, 102)
N3 = Peer("n3", 13, 103)
MEMBERS = (("n1", 11), ("n2", 12), ("n3", 13))
BOOTSTRAP_CHECKSUM = bytes(7) + b"f"
CONFIG = Configuration(tuple(MemberRecord(*m) for m in MEMBERS), 1, BOOTSTRAP_CHECKSUM, 1)


def build_log(*terms: int) -> list[Entry]:
    """Return a log: the same first entry for all, then one entry of each term."""
    entries = [
        create_entry(
            bytes(8),
            index=1,
            term=0,
            kind=EntryKind.GENESIS,
            cluster_time_ms=0,
            wall_ms=0,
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
                wall_ms=0,
                payload=b"of %d" % term,
            )
        )
    return entries


def build_entry(term: int, payload: bytes = b"") -> ReplicatedEntry:
    return ReplicatedEntry(term, EntryKind.COMMANDS, 0, 0, payload or b"of %d" % term)


def build_recovered_state(
    *terms: int, term: int = 0, commit: int = 1, bootstrapped: bool = True
) -> RecoveredState:
    """Return the start of n1 from a disk whose log has these terms."""
    entries = build_log(*terms)
    unformed = initial_configuration(name for name, _disk in MEMBERS)
    return RecoveredState(
        name="n1",
        disk_id=11,
        joining=False,
        term=term or max(terms, default=0),
        voted_for=0,
        base=LogPosition(0, 0, bytes(8)),
        term_runs=tuple((e.index, e.term) for e in entries),
        entries=tuple(entries),
        config_history=(CONFIG if bootstrapped else unformed,),
        commit_index=commit,
        applied_index=1,
        cluster_time_ms=0,
    )


class RaftHarness:
    """The Raft of node n1."""

    def __init__(
        self,
        *terms: int,
        term: int = 0,
        commit: int = 1,
        bootstrapped: bool = True,
        retention: LogRetention | None = RETENTION,
    ) -> None:
        start = build_recovered_state(*terms, term=term, commit=commit, bootstrapped=bootstrapped)
        self.raft = Raft(start, 101, RaftSettings(retention=retention), Random(1))
        self.counters = self.raft.counters
        self.raft.peers = {"n2": N2, "n3": N3}  # as the peer filter remembers them
        self.raft.start()
        self.finish_turn()

    def receive(self, peer: Peer, *letters: Any) -> list[tuple[Any, Any]]:
        """Handle these letters in one turn, and return the outbox."""
        for msg in letters:
            handlers.receive(self.raft, peer, msg)
        return self.finish_turn()

    def finish_turn(self) -> list[tuple[Any, Any]]:
        if self.raft.needs_maintenance or self.raft.now.us >= self.raft.role.deadline:
            turn.run_maintenance(self.raft)
        turn.finish(self.raft)
        return self.raft.take_outbox()

    def wait(self, us: int) -> list[tuple[Any, Any]]:
        self.raft.start_turn(Instant(self.raft.now.us + us, 0))
        return self.finish_turn()

    def persist(self) -> list[tuple[Any, Any]]:
        """Let the log acknowledge every `Write` so far."""
        return self.receive(N1, Persisted(self.raft.log_writer.sequence))

    def append(
        self, *terms: int, prev: int, term: int, commit: int = 0, match: int = 0
    ) -> AppendEntries:
        """Return an Append whose previous entry is the one in this node's log."""
        tail = self.raft.tail
        at = tail.get(prev)
        prev_checksum = at.checksum if at else bytes(8)
        prev_term = at.term if at else term
        return AppendEntries(
            term, prev, prev_term, prev_checksum, tuple(map(build_entry, terms)), commit, match, 0
        )

    def heartbeat(self, acknowledged: tuple[DiskAck, ...] = ()) -> Heartbeat:
        """Return a heartbeat of this node's own term."""
        return Heartbeat(self.raft.term, 1, 1, 0, 0, acknowledged)

    def become_leader(self) -> None:
        """Win an election with the vote of n2."""
        self.wait(2_000 * MS)
        self.receive(N2, PreVoteResponse(self.raft.term, self.raft.term + 1, True))
        self.receive(N1, VoteResponse(self.raft.term, True))
        self.receive(N2, VoteResponse(self.raft.term, True))
        assert isinstance(self.raft.role, Leader)


def sent_to(peer: Any, out: list[tuple[Any, Any]]) -> list[Any]:
    return [msg for who, msg in out if who == peer]


def persist_requests(out: list[tuple[Any, Any]]) -> list[Persist]:
    return [msg.persist for msg in sent_to(Local.LOG, out) if isinstance(msg, WriteRequest)]


def sent_after_sync(out: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    requests = [msg for msg in sent_to(Local.LOG, out) if isinstance(msg, WriteRequest)]
    return [pair for write in requests for pair in write.send_after_sync]

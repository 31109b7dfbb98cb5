"""What must be true in every simulated world, checked after every event.

    election safety       one leader per term; one sender of Append per term; one vote per disk and
                          term, even after restarts
    log matching          an index and a term name one entry, on every disk and at any time
    leader completeness   an entry that any state machine has received is in the log of every leader
                          of a later term, and is never removed from a disk
    state machine safety  an index has the same entry, and leaves the same state, on every node
    majority              when the first state machine receives an entry, it is on the disks of a
                          majority
    disk first            an entry is in the node's own log before its state machine receives it; a
                          vote, a candidacy or an acknowledgement is on disk before it leaves
    only forward          term, commit and applied index of one run of a node; durable term and
                          applied index of a disk
    remembered            if a member says that another's disk holds an index, it does

A letter may be older than its node's term: the disk has then moved on, as if the network had been
slow. Disks that were tampered with (`distrusted`) are not checked, but their letters still are.
"""

from collections.abc import Callable, Iterable, Mapping
from itertools import starmap
from typing import Any

from dkv.messages.address import Local
from dkv.messages.codec import TAGS
from dkv.messages.entries import CONFIGURATION_KINDS, Entry, EntryKind, Request, read_batch
from dkv.messages.messages import (
    AppendAccepted,
    AppendEntries,
    Commit,
    Heartbeat,
    Persist,
    PreVote,
    PreVoteResponse,
    RequestVote,
    VoteResponse,
)
from dkv.raft.configuration import Configuration, apply_entry, initial_configuration
from tests.support.simulator.forgery import ATTACKER

_SPOKEN_BY_LEADERS = {TAGS[x]: x for x in (AppendEntries, Heartbeat, Commit)}
_REMEMBERING = {TAGS[x] for x in (Heartbeat, PreVote, PreVoteResponse, RequestVote)}
# looking them up is slow
_CONSENSUS = Local.CONSENSUS
_MACHINE = Local.MACHINE
# places in an envelope
_NAME = 2
_DISK = 3
_BOOT = 4
_TO_DISK = 5


class Invariants:
    def __init__(self, seed: int, nodes: Mapping[str, Any]) -> None:
        self._seed = seed
        self._nodes = nodes
        self.tampered_nodes: set[str] = set()  # nodes whose disks were tampered with
        self.leaders: dict[int, str] = {}  # term → its leader
        self._config = initial_configuration(nodes)  # the newest that any node has applied
        self.applied: dict[int, bytes] = {}  # index → checksum, as passed to any state machine
        self.retry_count = 0  # requests of a session that came in more than one entry
        self.on_commit: Callable[[Entry], None] = lambda _entry: None  # once for each, in order
        self.on_election: Callable[[int], None] = lambda _term: None
        self._turned: dict[str, tuple[Any, ...]] = {}  # node → what was checked after its last turn
        self._known: dict[tuple[int, int], bytes] = {}  # (index, term) → checksum
        self._states: dict[int, tuple[Any, ...]] = {}  # index → the state after it
        self._senders: dict[int, tuple[str, int, int]] = {}  # term → name, disk, boot
        self._votes: dict[tuple[int, int], int] = {}  # (disk, term) → chosen disk
        self._reached: dict[int, int] = {}  # term of the first node that applied it → highest index
        self._forward: dict[tuple[Any, ...], int] = {}
        self._places: set[tuple[int, int]] = set()  # (session, sequence) executed
        self._checks: dict[int, Callable[[Any, Any, tuple[Any, ...]], None]] = {
            TAGS[AppendAccepted]: self._acknowledges,
            TAGS[RequestVote]: self._asks_for_votes,
            TAGS[VoteResponse]: self._votes_for,
            **dict.fromkeys(_SPOKEN_BY_LEADERS, self._speaks_as_leader),
        }

    def _hold(self, holds: bool, *words: object) -> None:
        if not holds:
            __tracebackhide__ = True
            raise AssertionError(f"seed {self._seed}: {' '.join(map(str, words))}")

    def _never_back(self, what: tuple[Any, ...], value: int) -> None:
        """Check that a value does not fall. `what` begins with a node's name."""
        before = self._forward.get(what, 0)
        if value > before:
            self._forward[what] = value
        elif value < before:
            self._hold(False, *what, "went back from", before, "to", value)

    def forget(self, name: str) -> None:
        """Forget a node's values, because the test put its disk back to an earlier, valid image."""
        self._forward = {what: v for what, v in self._forward.items() if what[0] != name}

    # -- after a turn ----------------------------------------------------------------------------
    def after_turn(self, node: Any, which: Local) -> None:
        name = node.name
        if which is _CONSENSUS:
            raft = node.raft
            now = node.incarnation, raft.term, raft.commit_index, getattr(raft, "role", None)
            if now != self._turned.get(name):
                self._turned[name] = now
                self._never_back((name, node.incarnation, "term"), raft.term)
                self._never_back((name, node.incarnation, "commit"), raft.commit_index)
                if node.is_leader:
                    self._check_new_leader(node)
        elif which is _MACHINE and name not in self.tampered_nodes:
            self._is_like_others(node)

    def after_sync(self, node: Any, part: str) -> None:
        """The log or the state machine has ended a turn, so its commits are on disk."""
        name = node.name
        if name in self.tampered_nodes:
            return
        if part == "log":
            self._never_back((name, node.actors.disk_id, "durable term"), node.disk.term)
        elif not node.disk.state.committing:  # else the next commit has begun, and may still fail
            self._never_back(
                (name, node.actors.disk_id, "durable applied"), node.disk.meta.applied_index
            )

    def _check_new_leader(self, node: Any) -> None:
        name = node.name
        term = node.raft.term
        other = self.leaders.get(term)
        if other == name:
            return
        self._hold(other is None, "two leaders of term", term, other, name)
        self.leaders[term] = name
        self.on_election(term)
        index = max((i for t, i in self._reached.items() if t < term), default=0)
        self._has(node, index)

    def _has(self, leader: Any, index: int) -> None:
        """Check the leader's log up to `index`. One checksum covers all entries before it."""
        tail = leader.raft.tail
        if index <= tail.base.index:
            return
        term = leader.raft.term
        name = leader.name
        self._hold(index <= tail.last.index, name, "leads", term, "without entry", index)
        check = tail.checksum_at(index)
        self._hold(check in (None, self.applied[index]), name, "leads with another entry", index)

    def _is_like_others(self, node: Any) -> None:
        if node.runners[_MACHINE].actor._entries.applying is not None:  # in the midst of an entry
            return
        state = node.state
        now = state.checksum, state.revision, state.state_hash, state.sessions.last_id
        known = self._states.setdefault(state.applied_index, now)
        self._hold(known == now, node.name, "differs at", state.applied_index, known, now)
        self._never_back((node.name, node.incarnation, "applied"), state.applied_index)

    # -- letters inside a node -------------------------------------------------------------------
    def on_apply(self, node: Any, entries: Iterable[Entry]) -> None:
        name = node.name
        for entry in entries:
            if entry.index not in self.applied:
                self._first_applied(node, entry)
            check = self.applied[entry.index]
            self._hold(check == entry.checksum, name, "applies another entry", entry.index)
            if name not in self.tampered_nodes:
                if entry.kind in CONFIGURATION_KINDS and entry.index > self._config.index:
                    self._config = apply_entry(entry, self._config)
                held = node.disk.has_durable_entry(entry.index, entry.checksum)
                self._hold(held, name, "has not saved", entry.index)

    def _first_applied(self, node: Any, entry: Entry) -> None:
        index = entry.index
        term = node.raft.term
        self.applied[index] = entry.checksum
        self._reached[term] = max(self._reached.get(term, 0), index)
        is_of_this_history = node.name not in self.tampered_nodes
        enough = self._is_on_majority(self._config, entry) or any(
            self._is_on_majority(c, entry) for c in self._coming()
        )
        words = "is committed and not on a majority's disks"
        self._hold(enough or not is_of_this_history, "entry", index, words)
        for other in self._nodes.values():
            if other.is_leader and other.raft.term > term:
                self._has(other, index)
        if entry.kind == EntryKind.COMMANDS:
            self._count_retries(entry)
        self.on_commit(entry)

    def _is_on_majority(self, config: Configuration, entry: Entry) -> bool:
        """Count the disks of a configuration's voters. dkv's own count is not used: it may be
        wrong."""
        disks = {
            x.disk.hard_state.disk_id: x.disk for x in self._nodes.values() if x.disk.hard_state
        }
        names = {name: x.disk for name, x in self._nodes.items()}  # before FORMED
        voting = [seat for seat in config.records if seat.is_voter]
        holding = [
            seat
            for seat in voting
            if seat.name in self.tampered_nodes
            or _holds(disks.get(seat.disk_id) if seat.disk_id else names.get(seat.name), entry)
        ]
        return 2 * len(holding) > len(voting)

    def _coming(self) -> Iterable[Configuration]:
        """Yield the configurations that are in any node's log but not applied yet."""
        for node in self._nodes.values():
            for index, entry in node.disk.entries.items():
                if index > self._config.index and entry.kind in CONFIGURATION_KINDS:
                    yield apply_entry(entry, self._config)
            if node.actors is not None:  # a configuration counts before its entry is on disk
                newest = node.raft.tail.get(node.raft.config.index)
                if newest is not None and newest.index > self._config.index:
                    yield apply_entry(newest, self._config)

    def _count_retries(self, entry: Entry) -> None:
        for request in starmap(Request, read_batch(entry.payload).requests):
            self._hold(request.author != ATTACKER, "a thief's request was committed")
            place = request.session, request.first
            if request.session:
                self.retry_count += place in self._places
                self._places.add(place)

    def on_persist(self, node: Any, msg: Persist) -> None:
        for entry in msg.entries:
            check = self._known.setdefault((entry.index, entry.term), entry.checksum)
            self._hold(check == entry.checksum, "two entries", entry.index, "of term", entry.term)
        if msg.truncate_from:
            for index, entry in node.disk.entries.items():
                kept = index < msg.truncate_from or self.applied.get(index) != entry.checksum
                self._hold(kept, node.name, "drops entry", index, "that was applied")

    # -- letters to other nodes ------------------------------------------------------------------
    def on_send(self, node: Any, frame: tuple[Any, ...]) -> None:
        """Check that what a frame promises is on disk. `frame` is as msgpack returns it."""
        for fields in frame[2]:
            check = self._checks.get(fields[0])
            if check is not None:
                check(node, frame[1], fields[1:])
            if fields[0] in _REMEMBERING and fields[-1]:
                self._remembers(node, fields[-1])

    def _remembers(self, node: Any, acknowledged: tuple[tuple[int, int], ...]) -> None:
        trusted = [x.disk for x in self._nodes.values() if x.name not in self.tampered_nodes]
        disks = {disk.hard_state.disk_id: disk for disk in trusted if disk.hard_state}
        for disk, index in acknowledged:
            held = (
                disk not in disks or index in disks[disk].entries or index <= disks[disk].last_index
            )
            self._hold(held, node.name, "remembers more than disk", disk, "holds", index)

    def _acknowledges(self, node: Any, _envelope: Any, fields: tuple[Any, ...]) -> None:
        term, index, check = fields
        if node.name not in self.tampered_nodes:
            held = node.disk.has_durable_entry(index, check) or node.disk.term > term
            self._hold(held, node.name, "acknowledges", index, "of term", term)

    def _asks_for_votes(self, node: Any, envelope: Any, fields: tuple[Any, ...]) -> None:
        self._promised(node, envelope[_DISK], fields[0], envelope[_DISK])

    def _votes_for(self, node: Any, envelope: Any, fields: tuple[Any, ...]) -> None:
        if fields[1]:
            self._promised(node, envelope[_DISK], fields[0], envelope[_TO_DISK])

    def _promised(self, node: Any, disk: int, term: int, chosen: int) -> None:
        """Check that log and watermark have this vote of this term, or a newer term."""
        before = self._votes.setdefault((disk, term), chosen)
        name = node.name
        self._hold(before == chosen, name, "votes twice in term", term, before, chosen)
        if name in self.tampered_nodes:
            return
        for place, (held, vote) in node.disk.durable_votes().items():
            kept = held > term or (held, vote) == (term, chosen)
            self._hold(kept, name, "votes in term", term, "but its", place, "has", (held, vote))

    def _speaks_as_leader(self, _node: Any, envelope: Any, fields: tuple[Any, ...]) -> None:
        sender = envelope[_NAME], envelope[_DISK], envelope[_BOOT]
        before = self._senders.setdefault(fields[0], sender)
        self._hold(before == sender, "two leaders in term", fields[0], before, sender)


def _holds(disk: Any, entry: Entry) -> bool:
    return disk is not None and disk.has_durable_entry(entry.index, entry.checksum)

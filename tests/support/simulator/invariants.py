"""Safety invariants that the simulator checks after every event.

- Election safety: each term has at most one leader, and each disk votes at most once per term,
  even across restarts.
- Log matching: an index and a term identify the same entry on every disk, at all times.
- Leader completeness: an applied entry is in the log of every leader of a later term, and is never
  truncated.
- State machine safety: every node applies the same entry at an index and reaches the same state.
- Quorum durability: an entry is on a majority of disks before any node applies it.
- Write-ahead: a node persists an entry before applying or acknowledging it, and a vote or
  candidacy before announcing it.
- Monotonicity: term, commit index and applied index never decrease while a node runs. The durable
  term and applied index of a disk never decrease.
- Leader stickiness: a follower gives up on a running leader only after an election timeout of
  silence or for a later term, and never because a connection has closed.
- Rollback detection: members gossip the highest index that each disk has acknowledged. Such a
  report never exceeds what the disk holds.

A message may carry an older term than its sender's disk, which is equivalent to a network delay.
The disks of `tampered_nodes` are exempt from the checks, but their messages are not.

A boot id identifies one run of a node.

A session numbers a client's writes, so that the cluster can deduplicate retries.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.entries import CONFIGURATION_KINDS, Entry, EntryKind
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    AppendEntries,
    Commit,
    DiskAck,
    Envelope,
    Heartbeat,
    Persist,
    PreVote,
    PreVoteResponse,
    RequestVote,
    VoteResponse,
)
from dkv_actors.core.messages.payloads import read_batch
from dkv_actors.core.raft.configuration import Configuration, apply_entry, initial_configuration
from dkv_actors.core.raft.roles import Follower
from tests.support.simulator.forgery import ATTACKER

_MESSAGES_WITH_ACKS = (Heartbeat, PreVote, PreVoteResponse, RequestVote)
# Enum lookups are slow, and these are used after every event.
_CONSENSUS = Local.CONSENSUS
_STATE_MACHINE = Local.STATE_MACHINE


class Invariants:
    """Observes the nodes of a simulated cluster and raises AssertionError on a violation."""

    def __init__(self, seed: int, nodes: Mapping[str, Any]) -> None:
        self._seed = seed
        self._nodes = nodes
        self.tampered_nodes: set[str] = set()  # Nodes whose disks a test has tampered with.
        self.leaders: dict[int, str] = {}  # The leader of each term.
        self._config = initial_configuration(nodes)  # The latest applied configuration.
        self._config_indexes = [0]  # The indexes of all applied configurations.
        self.applied: dict[int, bytes] = {}  # The checksum of each applied entry, by index.
        self.retry_count = 0  # How often a session's request was committed again.
        # Called once per committed entry, in log order.
        self.on_commit: Callable[[Entry], None] = lambda _entry: None
        self.on_election: Callable[[int], None] = lambda _term: None
        # Each node's Raft state at the last check, so that an unchanged state can be skipped.
        self._last_checked: dict[str, tuple[Any, ...]] = {}
        self._entry_checksums: dict[tuple[int, int], bytes] = {}  # Keyed by (index, term).
        self._states: dict[int, tuple[Any, ...]] = {}  # The state after each index.
        # The (name, disk id, boot id) of the process that has sent leader messages in each term.
        self._leader_processes: dict[int, tuple[str, int, int]] = {}
        # Maps (voter's disk id, term) to the candidate's disk id.
        self._votes: dict[tuple[int, int], int] = {}
        # For each term, the highest index that was first applied by a node in that term.
        self._committed_by_term: dict[int, int] = {}
        self._maximums: dict[tuple[Any, ...], int] = {}
        # The (session, sequence number) of each committed request.
        self._dedup_keys: set[tuple[int, int]] = set()

    def _require(self, condition: bool, *message_parts: object) -> None:
        if not condition:
            __tracebackhide__ = True
            raise AssertionError(f"seed {self._seed}: {' '.join(map(str, message_parts))}")

    def _check_monotonic(self, key: tuple[Any, ...], value: int) -> None:
        """Check that a value never decreases. The first element of `key` is the node's name."""
        previous = self._maximums.get(key, 0)
        if value > previous:
            self._maximums[key] = value
        elif value < previous:
            self._require(False, *key, "decreased from", previous, "to", value)

    def forget(self, name: str) -> None:
        """Reset a node's monotonicity checks after a test has restored an older, valid disk."""
        self._maximums = {key: v for key, v in self._maximums.items() if key[0] != name}

    # -- after an actor (a component of a node) has run ----------------------------------------
    def after_turn(self, node: Any, address: Local) -> None:
        """Check a node after one of its actors has handled a batch of messages."""
        name = node.name
        if address is _CONSENSUS:
            raft = node.raft
            # A node's `incarnation` changes at every start and crash.
            current = node.incarnation, raft.term, raft.commit_index, getattr(raft, "role", None)
            previous = self._last_checked.get(name)
            if current != previous:
                self._last_checked[name] = current
                if previous is not None:
                    incarnation, term, _commit_index, role = previous
                    if (incarnation, term) == (node.incarnation, raft.term):
                        self._check_leader_stickiness(node, role)
                self._check_monotonic((name, node.incarnation, "term"), raft.term)
                self._check_monotonic((name, node.incarnation, "commit"), raft.commit_index)
                self._check_committed_config(node)
                if node.is_leader:
                    self._check_new_leader(node)
        elif address is _STATE_MACHINE and name not in self.tampered_nodes:
            self._check_state_agreement(node)

    def after_sync(self, node: Any, part: str) -> None:
        """Check a node's disk after a commit of `part` ("log" or "state") has become durable."""
        name = node.name
        if name in self.tampered_nodes:
            return
        if part == "log":
            self._check_monotonic((name, node.actors.disk_id, "durable term"), node.disk.term)
        # A commit that is still in progress may fail, so its index is not durable yet.
        elif not node.disk.state.committing:
            self._check_monotonic(
                (name, node.actors.disk_id, "durable applied"), node.disk.meta.applied_index
            )

    def _check_leader_stickiness(self, node: Any, old_role: object) -> None:
        """Check that, within a term, only silence makes a follower give up on a running leader."""
        raft = node.raft
        if not isinstance(old_role, Follower) or old_role is raft.role or old_role.leader is None:
            return
        leader = self._nodes.get(old_role.leader.name)
        if leader is not None and leader.is_leader and leader.raft.me == old_role.leader:
            silence_us = raft.now.us - old_role.last_contact_us
            # A script can make the election timer expire early.
            self._require(
                silence_us >= raft.timing.election_us_min or raft.now.us >= old_role.deadline,
                f"{node.name} gave up on the running leader {leader.name} after {silence_us} us",
            )

    def _check_committed_config(self, node: Any) -> None:
        """Check that a node has skipped no configuration, as a snapshot could make it do."""
        raft = node.raft
        if raft.config.index < self._config.index and node.name not in self.tampered_nodes:
            index = max(index for index in self._config_indexes if index <= raft.commit_index)
            self._require(raft.config.index >= index, node.name, "lacks configuration", index)

    def _check_new_leader(self, node: Any) -> None:
        name = node.name
        term = node.raft.term
        other = self.leaders.get(term)
        if other == name:
            return
        self._require(other is None, "two leaders of term", term, other, name)
        self.leaders[term] = name
        self.on_election(term)
        index = max((i for t, i in self._committed_by_term.items() if t < term), default=0)
        self._check_leader_completeness(node, index)

    def _check_leader_completeness(self, leader: Any, index: int) -> None:
        """Check the leader's log up to `index`.

        An entry's checksum also covers all earlier entries, so only the last must be compared.
        """
        tail = leader.raft.log
        # Entries up to `base` have been compacted away.
        if index <= tail.base.index:
            return
        term = leader.raft.term
        name = leader.name
        self._require(index <= tail.last.index, name, "leads", term, "without entry", index)
        checksum = tail.checksum_at(index)
        self._require(
            checksum in (None, self.applied[index]), name, "leads with another entry", index
        )

    def _check_state_agreement(self, node: Any) -> None:
        # Skip the check while an entry is partly applied.
        # `runners` holds the simulator's scheduling state for each of a node's actors.
        if node.runners[_STATE_MACHINE].actor._entries.applying is not None:
            return
        state = node.state
        current = state.checksum, state.revision, state.state_hash, state.sessions.last_id
        expected = self._states.setdefault(state.applied_index, current)
        self._require(
            expected == current, node.name, "differs at", state.applied_index, expected, current
        )
        self._check_monotonic((node.name, node.incarnation, "applied"), state.applied_index)

    # -- messages between actors -------------------------------------------------------------------
    def on_apply(self, node: Any, entries: Iterable[Entry]) -> None:
        """Check entries that are being delivered to a node's state machine."""
        name = node.name
        for entry in entries:
            if entry.index not in self.applied:
                self._check_new_commit(node, entry)
            checksum = self.applied[entry.index]
            self._require(checksum == entry.checksum, name, "applies another entry", entry.index)
            if name not in self.tampered_nodes:
                if entry.kind in CONFIGURATION_KINDS and entry.index > self._config.index:
                    self._config = apply_entry(entry, self._config)
                    self._config_indexes.append(entry.index)
                is_durable = node.disk.has_durable_entry(entry.index, entry.checksum)
                self._require(is_durable, name, "has not persisted", entry.index)

    def _check_new_commit(self, node: Any, entry: Entry) -> None:
        index = entry.index
        term = node.raft.term
        self.applied[index] = entry.checksum
        self._committed_by_term[term] = max(self._committed_by_term.get(term, 0), index)
        is_trusted = node.name not in self.tampered_nodes
        has_quorum = self._is_on_majority(self._config, entry) or any(
            self._is_on_majority(config, entry) for config in self._pending_configs()
        )
        message = "is committed and not on a majority's disks"
        self._require(has_quorum or not is_trusted, "entry", index, message)
        for other in self._nodes.values():
            if other.is_leader and other.raft.term > term:
                self._check_leader_completeness(other, index)
        if entry.kind == EntryKind.COMMANDS:
            self._check_requests(entry)
        self.on_commit(entry)

    def _is_on_majority(self, config: Configuration, entry: Entry) -> bool:
        """Return whether a majority of the voters' disks has the entry.

        This inspects the disks instead of using Raft's match indexes, which may be wrong.
        """
        disks_by_id = {
            peer.disk.hard_state.disk_id: peer.disk
            for peer in self._nodes.values()
            if peer.disk.hard_state
        }
        # Before bootstrap, members have no disk ids and are identified by name.
        disks_by_name = {name: peer.disk for name, peer in self._nodes.items()}
        voters = [member for member in config.records if member.is_voter]
        replicas = [
            member
            for member in voters
            if member.name in self.tampered_nodes
            or _has_entry(
                disks_by_id.get(member.disk_id)
                if member.disk_id
                else disks_by_name.get(member.name),
                entry,
            )
        ]
        return 2 * len(replicas) > len(voters)

    def _pending_configs(self) -> Iterable[Configuration]:
        """Yield the configurations that are in any node's log but not applied yet."""
        for node in self._nodes.values():
            for index, entry in node.disk.entries.items():
                if index > self._config.index and entry.kind in CONFIGURATION_KINDS:
                    yield apply_entry(entry, self._config)
            # A configuration takes effect before its entry is persisted.
            # A node's `actors` are None while the node is down.
            if node.actors is not None:
                newest = node.raft.log.get(node.raft.config.index)
                if newest is not None and newest.index > self._config.index:
                    yield apply_entry(newest, self._config)

    def _check_requests(self, entry: Entry) -> None:
        for request in read_batch(entry.payload).requests:
            # ATTACKER is the author of the requests in forged peer messages.
            self._require(request.author != ATTACKER, "an attacker's request was committed")
            dedup_key = request.session, request.first_sequence
            if request.session:
                self.retry_count += dedup_key in self._dedup_keys
                self._dedup_keys.add(dedup_key)

    def on_persist(self, node: Any, msg: Persist) -> None:
        """Check a write that is being delivered to a node's log."""
        for entry in msg.entries:
            checksum = self._entry_checksums.setdefault((entry.index, entry.term), entry.checksum)
            self._require(
                checksum == entry.checksum, "two entries", entry.index, "of term", entry.term
            )
        if msg.truncate_from:
            for index, entry in node.disk.entries.items():
                is_safe = index < msg.truncate_from or self.applied.get(index) != entry.checksum
                self._require(is_safe, node.name, "drops entry", index, "that was applied")

    # -- messages between nodes ------------------------------------------------------------------
    def on_send(self, node: Any, envelope: Envelope, messages: Iterable[Any]) -> None:
        """Check that a node's outgoing messages claim nothing that is not durable."""
        for msg in messages:
            match msg:
                case AppendAccepted():
                    self._check_ack(node, msg)
                case RequestVote():
                    self._check_vote(node, envelope.disk_id, msg.term, envelope.disk_id)
                case VoteResponse(granted=True):
                    self._check_vote(node, envelope.disk_id, msg.term, envelope.to_disk_id)
                case AppendEntries() | Heartbeat() | Commit():
                    self._check_single_leader(envelope, msg.term)
            if isinstance(msg, _MESSAGES_WITH_ACKS) and msg.acknowledged:
                self._check_reported_acks(node, msg.acknowledged)

    def _check_reported_acks(self, node: Any, acknowledged: Iterable[DiskAck]) -> None:
        trusted = [
            peer.disk for peer in self._nodes.values() if peer.name not in self.tampered_nodes
        ]
        disks = {disk.hard_state.disk_id: disk for disk in trusted if disk.hard_state}
        for disk_id, index in acknowledged:
            disk = disks.get(disk_id)
            is_durable = disk is None or index in disk.entries or index <= disk.last_index
            self._require(
                is_durable, node.name, "wrongly reports that disk", disk_id, "has index", index
            )

    def _check_ack(self, node: Any, msg: AppendAccepted) -> None:
        if node.name not in self.tampered_nodes:
            is_durable = (
                node.disk.has_durable_entry(msg.index, msg.checksum) or node.disk.term > msg.term
            )
            self._require(is_durable, node.name, "acknowledges an unsynced entry:", msg)

    def _check_vote(self, node: Any, disk_id: int, term: int, candidate: int) -> None:
        """Check that a vote is unique in its term, and that it or a later term is durable."""
        previous = self._votes.setdefault((disk_id, term), candidate)
        name = node.name
        self._require(previous == candidate, name, "votes twice in term", term, previous, candidate)
        if name in self.tampered_nodes:
            return
        # The term and vote are stored twice: in the log, and in a file that detects log loss.
        for file, (durable_term, vote) in node.disk.durable_votes().items():
            is_durable = durable_term > term or (durable_term, vote) == (term, candidate)
            self._require(
                is_durable,
                name,
                "votes in term",
                term,
                "but its",
                file,
                "has",
                (durable_term, vote),
            )

    def _check_single_leader(self, envelope: Envelope, term: int) -> None:
        sender = envelope.name, envelope.disk_id, envelope.boot_id
        previous = self._leader_processes.setdefault(term, sender)
        self._require(previous == sender, "two leaders in term", term, previous, sender)


def _has_entry(disk: Any, entry: Entry) -> bool:
    return disk is not None and disk.has_durable_entry(entry.index, entry.checksum)

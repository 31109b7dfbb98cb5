"""Authenticates frames from other nodes before Raft sees their messages.

A frame consists of an envelope, which identifies sender and recipient, and a list of messages. A
node is identified by its name, its disk id and its boot id (the random id of its current process).
The filter never looks at terms, because a node that is not a member must not be able to change the
term. It checks that:

1. The sender belongs to the same cluster.
2. The sender's name, connection key and disk id are all those of one member.
3. The frame is not addressed to an earlier disk or process of this node.
4. No other process is currently using the sender's disk id.
5. After bootstrap, a leader or candidate has the same initial configuration as this node.

An unknown sender may be a member that joined while this node was offline. It cannot prove that
itself: anyone with a certificate could make the claim, and a former member knows just as much about
the cluster. So it is rejected until a known member introduces it, by sending this node a newer
member list (see `dkv_actors.core.cluster.address_book`). A node that is known only from an
introduction never counts towards a majority, because one stolen key could introduce any number of
nodes.

Two kinds of rejected senders receive a notice that makes them exit:

    Removed        The sender's disk id or key belongs to a removed member.
    DiskReplaced   The sender has a member's name and key, but a different disk id, and does not
                   have this cluster's initial configuration. Usually its data was wiped.

One compromised member must not be able to stop a node that has data. So Removed takes effect only
when it comes from a majority of the other voters, and DiskReplaced from a majority of all voters.

Accepting any leader, as the Raft paper does, would let a removed member pose as one. Accepting only
some messages from strangers would not help: those that a lagging node needs are the dangerous ones.
The price is that a node must be replaced if all its peers were replaced while it was offline.

Check 4 prefers the process that was heard first. Followers rarely talk to each other, so a newly
elected leader may prefer a clone.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from dkv._errors import EvictedError, ExitCode, FatalError
from dkv._ids import UNKNOWN
from dkv._limits import SECOND
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.identity import ClusterIdentity
from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.codec import DecodeError, decode_frame, describe_version_mismatch
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    AppendEntries,
    Chunk,
    ClusterMismatched,
    Commit,
    DiskReplaced,
    Envelope,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    InstallSnapshot,
    LogLine,
    Message,
    PreVote,
    PreVoteResponse,
    ReadIndex,
    Removed,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from dkv_actors.core.raft.configuration import Configuration, MemberRecord
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.membership import make_removal_error
from dkv_actors.core.raft.quorum import majority

# The filter handles these messages itself.
_CONTROL_TYPES = frozenset({Hello, ClusterMismatched, DiskReplaced, Removed})
# Only leaders and candidates send these messages.
_LEADER_OR_CANDIDATE_TYPES = frozenset(
    {AppendEntries, Heartbeat, Commit, InstallSnapshot, Chunk, TimeoutNow, RequestVote, PreVote}
)
# These messages count towards a majority.
_QUORUM_TYPES = frozenset({AppendAccepted, HeartbeatResponse, PreVoteResponse, VoteResponse})
# After a restart, two processes seem active for about one election timeout, plus the time that the
# old one's frames are still on their way. A clone is reported after this many of the longest.
_DUPLICATE_ELECTION_TIMEOUTS = 5
_DUPLICATE_WARNING_INTERVAL_US = 60 * SECOND


class SenderStatus(Enum):
    """How the sender of a frame relates to the member list."""

    MEMBER = auto()
    REMOVED = auto()  # The disk id belongs to a removed member.
    INVITED = auto()  # The member was added, but has not registered a disk id yet.
    OTHER_DISK = auto()  # The name and key are a member's, but the disk id is not.
    UNKNOWN = auto()  # No member of that name has this key.


class SenderClassifier:
    """Matches senders against the latest, the committed and the introduced member lists.

    The name, key and disk id must all match. The key alone is not enough: a member may keep its key
    when its disk is replaced, so whoever has the old disk may have that key too. The disk id alone
    is not enough, because it is just a number that the sender claims.

    An instance is a snapshot, and must be recreated when `is_stale` returns True, or the
    certificates or revocations have changed.

    Attributes:
        retired_keys: The keys of removed members that no member uses, mapped to their last owner.
    """

    def __init__(self, raft: Raft, address_book: AddressBook) -> None:
        self._raft = raft
        self._address_book = address_book
        self._latest_config = raft.config
        self._committed_config = raft.config_history.committed
        self._introductions = address_book.introductions

        # A new member replays configurations from before it joined. While it `is_replaying`, the
        # effective configuration is the newer one that it received when joining.
        latest_config = address_book.effective_config(self._latest_config)
        committed_config = address_book.effective_config(self._committed_config)
        self._configs = [
            config for config in (latest_config, committed_config) if config.has_initial_config
        ]
        for introduction in self._introductions:
            if introduction.config.index > committed_config.index:
                self._configs.append(introduction.config)
        member_keys = {record.key for config in self._configs for record in config.records}
        self.retired_keys = {
            key: owner
            for key, owner in committed_config.retired_keys.items()
            if key not in member_keys
        }

    def is_stale(self) -> bool:
        """Return whether a member list has changed. Runs for every frame."""
        return (
            self._raft.config is not self._latest_config
            or self._raft.config_history.committed is not self._committed_config
            or self._address_book.introductions is not self._introductions
        )

    def classify(self, key: bytes, envelope: Envelope) -> SenderStatus:
        """Return the status of the sender with this connection key and envelope."""
        raft = self._raft
        address_book = self._address_book
        name = envelope.name
        if address_book.effective_config(self._committed_config).has_removed(envelope.disk_id):
            return SenderStatus.REMOVED
        # The committed key stays in use until the change that replaces or removes it is committed.
        committed = address_book.effective_config(self._committed_config).record(name)
        is_current_key = key in address_book.keys(name, raft.config)
        if is_current_key:
            records = [config.record(name) for config in self._configs]
        elif (
            committed
            and committed.key == key
            and address_book.checks.is_trusted(committed.certificate)
        ):
            records = [committed]
        else:
            records = []
        disk_ids = {record.disk_id for record in records if record}
        if envelope.disk_id in disk_ids and envelope.disk_id != UNKNOWN:
            return SenderStatus.MEMBER
        if address_book.is_bootstrapping(raft.config):
            # No disk ids are known yet, so the name and key must do.
            is_member = name in address_book.names(raft.config) and is_current_key
            return SenderStatus.MEMBER if is_member else SenderStatus.UNKNOWN
        if not disk_ids:
            return SenderStatus.UNKNOWN
        if not address_book.is_trusted_key(name, key, raft.config):
            return SenderStatus.UNKNOWN  # The key was only introduced, with a different disk id.
        return SenderStatus.INVITED if disk_ids == {UNKNOWN} else SenderStatus.OTHER_DISK


class _VerifiedSender(NamedTuple):
    """A cached result: further frames with the same envelope and key need no new checks."""

    envelope: Envelope
    key: bytes
    peer: Peer


@dataclass
class _Overlap:
    """A period in which one process of a member is active, and others keep being rejected."""

    active_boot_id: int
    last_rejection_us: int
    next_warning_us: int


class PeerFilter:
    """Checks the envelopes of incoming frames, and creates the envelopes of outgoing frames.

    Attributes:
        identity: The cluster that this node belongs to.
        last_contact_us: When the last valid frame from each member arrived, by name.
        replaced_disks: For each member that has appeared with a wrong disk id, that disk id.
    """

    def __init__(self, raft: Raft, address_book: AddressBook, identity: ClusterIdentity) -> None:
        self.identity = identity
        self.last_contact_us: dict[str, int] = {}
        self.replaced_disks: dict[str, int] = {}
        self._raft = raft
        self._address_book = address_book
        self._classifier = SenderClassifier(raft, address_book)
        self._verified_senders: dict[str, _VerifiedSender] = {}
        self._overlaps: dict[str, _Overlap] = {}
        self._last_response_us: dict[tuple[str, type[Message]], int] = {}
        # The names of the members that have sent this node DiskReplaced or Removed.
        self._replacement_reporters: set[str] = set()
        self._removal_reporters: set[str] = set()

    @property
    def _latest_config(self) -> Configuration:
        return self._address_book.effective_config(self._raft.config)

    @property
    def _committed_config(self) -> Configuration:
        return self._address_book.effective_config(self._raft.config_history.committed)

    def invalidate(self) -> None:
        """Authenticate every sender again, even on open connections."""
        self._classifier = SenderClassifier(self._raft, self._address_book)
        self._verified_senders.clear()

    def make_envelope(self, recipient: Peer) -> Envelope:
        """Return the envelope for a frame from this node to `recipient`."""
        me = self._raft.me
        return Envelope(
            cluster_id=self.identity.cluster_id,
            genesis_checksum=self.identity.genesis_checksum,
            name=me.name,
            disk_id=me.disk_id,
            boot_id=me.boot_id,
            to_disk_id=recipient.disk_id,
            to_boot_id=recipient.boot_id,
            bootstrap_checksum=self._raft.config.initial_config_checksum,
        )

    def receive(self, key: bytes, frame: bytes) -> tuple[Peer, list[Message]]:
        """Decode and authenticate a frame.

        A rejected frame is counted, and gets a response if that helps its sender.

        Args:
            key: The public key of the connection. Empty for frames that this node sends to itself,
                and if security is disabled.
            frame: The encoded envelope and messages.

        Returns:
            The sender, and the messages for the caller to handle. If the frame is rejected, the
            list is empty and the sender is meaningless.

        Raises:
            FatalError: Enough members have reported that this node was removed or replaced.
        """
        raft = self._raft
        if self._classifier.is_stale():
            self.invalidate()
        # A removed member's key may be compromised, so its frames are not even decoded.
        if key in self._classifier.retired_keys:
            self._notify_removed(self._classifier.retired_keys[key])
            return raft.me, self._drop("peer_removed")
        try:
            envelope, messages = decode_frame(frame)
        except DecodeError:
            if message := describe_version_mismatch(frame):
                line = LogLine(severity="warning", reason="peer_version", message=message)
                raft.send(Local.EVENT_LOOP, line)
            return raft.me, self._drop("peer_frame_malformed")

        cached = self._verified_senders.get(envelope.name)
        # The decoder caches envelopes, so a repeated envelope is the same object.
        if cached is not None and cached.envelope is envelope and cached.key == key:
            self.last_contact_us[envelope.name] = raft.now.us
            return cached.peer, self._filter_messages(envelope, key, messages)
        sender = Peer(envelope.name, envelope.disk_id, envelope.boot_id)
        return sender, self._authenticate(key, sender, envelope, messages)

    # -- Checking a frame ------------------------------------------------------------------------
    def _authenticate(
        self, key: bytes, sender: Peer, envelope: Envelope, messages: list[Message]
    ) -> list[Message]:
        """Run all checks on an envelope that is not cached, and return the accepted messages."""
        raft = self._raft
        if sender.name == raft.name:
            is_own_frame = sender == raft.me and not key
            return messages if is_own_frame else self._drop("peer_name_conflict")
        if (
            envelope.cluster_id != self.identity.cluster_id
            or envelope.genesis_checksum != self.identity.genesis_checksum
        ):
            self._report_cluster_mismatch(sender, messages)
            return self._drop("peer_cluster_mismatch")

        status = self._classifier.classify(key, envelope)
        if status is SenderStatus.REMOVED:
            self._respond(sender, Removed(self._committed_config.index))
            return self._drop("peer_removed")
        if status is SenderStatus.UNKNOWN:
            return self._drop("peer_not_member")
        # A frame may be addressed to an earlier disk or process of this node.
        # Respond with a Hello, whose envelope tells the sender the current ids.
        if envelope.to_disk_id not in (UNKNOWN, raft.disk_id):
            self._respond(sender, self._address_book.make_hello(raft.config_history.committed))
            return self._drop("frames_with_wrong_disk_id")
        if envelope.to_boot_id not in (UNKNOWN, raft.me.boot_id):
            self._respond(sender, self._address_book.make_hello(raft.config_history.committed))
            return self._drop("frames_with_wrong_boot_id")
        if status is not SenderStatus.MEMBER:
            self._verified_senders.pop(sender.name, None)
            return self._reject_wrong_disk(status, sender, envelope, messages)
        if self._is_duplicate_process(sender):
            self._warn_if_cloned(sender.name)
            return self._drop("peer_duplicate_process")

        self.replaced_disks.pop(sender.name, None)
        self.last_contact_us[sender.name] = raft.now.us
        raft.observe_peer(sender)
        if self._address_book.is_trusted_key(sender.name, key, raft.config):
            self._verified_senders[sender.name] = _VerifiedSender(envelope, key, sender)
        else:
            messages = _without_quorum_votes(messages)
        return self._filter_messages(envelope, key, messages)

    def _is_duplicate_process(self, sender: Peer) -> bool:
        """Return whether another process with the sender's disk id was active a moment ago.

        Either the sender runs on a clone of the data directory, or it has just restarted and must
        wait briefly. If a clone could acknowledge entries, the leader would expect the original to
        have them too. The original would then conclude that it has lost data, and exit.
        """
        cached = self._verified_senders.get(sender.name)
        if cached is None or cached.peer.disk_id != sender.disk_id:
            return False
        if cached.peer.boot_id == sender.boot_id:
            return False
        idle_us = self._raft.now.us - self.last_contact_us[sender.name]
        return idle_us < self._raft.timing.election_us_min

    def _warn_if_cloned(self, name: str) -> None:
        """Note a duplicate's frame, and warn if both processes outlast what a restart explains."""
        raft = self._raft
        now_us = raft.now.us
        patience_us = _DUPLICATE_ELECTION_TIMEOUTS * raft.timing.election_us_max
        boot_id = self._verified_senders[name].peer.boot_id
        overlap = self._overlaps.get(name)
        if (
            overlap is None
            or overlap.active_boot_id != boot_id
            or now_us - overlap.last_rejection_us > patience_us
        ):
            overlap = self._overlaps[name] = _Overlap(boot_id, now_us, now_us + patience_us)
        overlap.last_rejection_us = now_us
        if now_us >= overlap.next_warning_us:
            overlap.next_warning_us = now_us + _DUPLICATE_WARNING_INTERVAL_US
            message = (
                f"two processes are running as member {name}, each with a copy of its data "
                f"directory; stop the clone, and do not restart the original {name} until then "
                "(see DkvDuplicateNode in docs/operations/runbooks.md)"
            )
            line = LogLine(severity="warning", reason="duplicate_process", message=message)
            raft.send(Local.EVENT_LOOP, line)

    def _filter_messages(
        self, envelope: Envelope, key: bytes, messages: list[Message]
    ) -> list[Message]:
        """Handle a member's control messages, and return its other acceptable messages."""
        config = self._raft.config
        may_lead = (
            envelope.bootstrap_checksum == config.initial_config_checksum
            or not config.bootstrapped_index
        )
        if may_lead and _CONTROL_TYPES.isdisjoint(map(type, messages)):
            return messages  # This is the common case.

        self._raft.request_maintenance()
        accepted_messages = []
        for msg in messages:
            if type(msg) in _CONTROL_TYPES:
                self._handle_control_message(envelope, key, msg)
            elif may_lead or type(msg) not in _LEADER_OR_CANDIDATE_TYPES:
                accepted_messages.append(msg)
            else:
                self._raft.counters.add("peer_bootstrap_mismatch")
        return accepted_messages

    # -- Control messages ------------------------------------------------------------------------
    def _handle_control_message(self, envelope: Envelope, key: bytes, msg: Message) -> None:
        if isinstance(msg, Hello):
            self._handle_hello(envelope, key, msg)
        elif isinstance(msg, DiskReplaced | Removed):
            if not self._address_book.is_trusted_key(envelope.name, key, self._raft.config):
                # A node that was only introduced does not count towards a majority, so ignore its
                # notice that this node must exit.
                self._raft.counters.add("untrusted_eviction_notices")
            elif isinstance(msg, Removed):
                self._handle_removed(envelope.name, msg)
            else:
                self._handle_disk_replaced(envelope.name, msg)

    def _handle_hello(self, envelope: Envelope, key: bytes, msg: Hello) -> None:
        record = MemberRecord(envelope.name, envelope.disk_id, key=key)
        # A Hello with a member list is an introduction. Any other announces the sender's addresses.
        if msg.members:
            self._address_book.handle_introduction(record, msg, self._raft.config_history)
            return
        self._address_book.handle_announcement(record, msg, self._raft.config)
        if msg.index < self._committed_config.index:
            sender = Peer(envelope.name, envelope.disk_id, envelope.boot_id)
            self._respond(sender, self._address_book.make_introduction(self._committed_config))

    def _handle_removed(self, reporter: str, msg: Removed) -> None:
        """Count a report that this node was removed, and exit once a majority agrees.

        A node that was offline during its removal is unlikely to ever receive that log entry.
        If most of its former peers have left too, it never exits, and keeps reporting no leader.
        """
        raft = self._raft
        config = self._committed_config
        # If this name has joined again, a lagging member may still report the earlier removal.
        if config.is_member(raft.name, raft.disk_id) and msg.index < config.index:
            raft.counters.add("stale_removal_notices")
            return
        other_voters = set(self._latest_config.voters) - {raft.name}
        if reporter in other_voters and reporter not in self._removal_reporters:
            self._removal_reporters.add(reporter)
            message = f"peer {reporter} reports that {raft.name} was removed from the cluster"
            raft.send(
                Local.EVENT_LOOP, LogLine(severity="warning", reason="removed", message=message)
            )
        if len(self._removal_reporters & other_voters) >= majority(len(other_voters)):
            raise make_removal_error(raft.name, msg.index)

    def _handle_disk_replaced(self, reporter: str, msg: DiskReplaced) -> None:
        """Count a report that the cluster knows this node's name with a different disk id.

        A node without data exits at once. A node with a configuration waits for a majority.
        """
        raft = self._raft
        directory = self.identity.directory
        if self._address_book.is_replaying(raft.config):
            # This node has just joined, so the leader has accepted its disk id. A reporter that
            # still rejects this disk has not learned of the join yet.
            raft.counters.add("stale_eviction_notices")
            return
        self._replacement_reporters.add(reporter)
        advice = (
            "Put the correct data directory back. If it is lost, run "
            f"`dkvctl member replace {raft.name}` and start this node with an empty directory"
        )
        if raft.config.has_initial_config:
            if len(self._replacement_reporters) < majority(len(raft.config.voters)):
                return
            reporters = ", ".join(sorted(self._replacement_reporters))
            raise FatalError(
                ExitCode.DISK_REPLACED,
                f"data directory {directory} appears to be from another installation of this "
                f"cluster: according to {reporters}, {raft.name} is registered with a different "
                f"data directory. {advice}",
            )
        message = (
            f"{raft.name} is already a member of this cluster, but its data directory {directory} "
            f"is empty. {advice}"
        )
        if msg.is_bootstrapped:
            raise EvictedError(ExitCode.DISK_REPLACED, message)
        raise FatalError(
            ExitCode.DISK_REPLACED,
            f"{message}. If all other nodes log that they never finished bootstrapping, no "
            "writes were accepted; in that case, stop all nodes, empty their data directories "
            "and start again",
        )

    # -- Rejecting a sender ----------------------------------------------------------------------
    def _notify_removed(self, member: MemberRecord) -> None:
        """Send Removed to a former member, unless a new node has taken over its name."""
        is_name_reused = self._latest_config.get_disk_id(member.name) != UNKNOWN
        if not is_name_reused and member.name != self._raft.name:
            notice = Removed(index=self._committed_config.index)
            self._respond(Peer(member.name, UNKNOWN, UNKNOWN), notice)

    def _reject_wrong_disk(
        self, status: SenderStatus, sender: Peer, envelope: Envelope, messages: list[Message]
    ) -> list[Message]:
        """Reject a sender that has a member's name and key, but not that member's disk id."""
        config = self._raft.config
        if status is SenderStatus.INVITED:
            return self._drop("peer_not_joined")
        # A sender with the same initial configuration may be a legitimate replacement that this
        # node has not learned of, so it is not told to exit. Nor is any sender while this node is
        # catching up after joining, because its log may not hold the initial configuration yet.
        has_same_bootstrap = envelope.bootstrap_checksum == config.initial_config_checksum
        if has_same_bootstrap or self._address_book.is_replaying(config):
            return self._drop("peer_disk_unknown")

        # One of the two nodes was wiped, or has data from an earlier bootstrap. It may be this one.
        for msg in messages:
            if isinstance(msg, DiskReplaced):
                self._handle_disk_replaced(sender.name, msg)
        if self.replaced_disks.get(sender.name) != sender.disk_id:
            self.replaced_disks[sender.name] = sender.disk_id
            self._log_replaced_disk(sender.name)
        self._respond(sender, DiskReplaced(is_bootstrapped=config.bootstrapped_index > 0))
        return self._drop("peer_disk_replaced")

    def _log_replaced_disk(self, name: str) -> None:
        config = self._raft.config
        severity = "warning"
        message = f"member {name} connected with an empty or different data directory"
        if len(config.voters) - len(self.replaced_disks) < majority(len(config.voters)):
            severity = "error"  # Errors are exempt from the log's rate limit.
            message += (
                ". QUORUM LOST: too many members have lost their data "
                f"({', '.join(sorted(self.replaced_disks))}); this node's data is unaffected. Put "
                "their original data directories back, or see "
                "docs/operations/restore.md"
            )
            if not config.bootstrapped_index:
                message += (
                    ". This node never finished bootstrapping. If no other member has served "
                    "clients either, you can also empty all data directories and start again"
                )
        else:
            message += f"; if the original is lost, run `dkvctl member replace {name}`"
        self._raft.send(
            Local.EVENT_LOOP, LogLine(severity=severity, reason="disk_replaced", message=message)
        )

    def _report_cluster_mismatch(self, sender: Peer, messages: list[Message]) -> None:
        """Log how the sender's settings differ, or send it this node's settings so that it can."""
        for msg in messages:
            if isinstance(msg, ClusterMismatched):
                differences = self.identity.describe_mismatch(msg)
                message = f"peer {sender.name} belongs to a different cluster: {differences}"
                self._raft.send(
                    Local.EVENT_LOOP,
                    LogLine(severity="error", reason="cluster_mismatch", message=message),
                )
                return
        self._respond(sender, self.identity.make_mismatch_message())

    def _respond(self, recipient: Peer, msg: Message) -> None:
        """Send a rate-limited response, so that two nodes cannot respond to each other forever.

        The limit is per recipient and message type, so a Hello does not suppress a DiskReplaced.
        """
        raft = self._raft
        last_response_us = self._last_response_us.get((recipient.name, type(msg)))
        interval_us = raft.timing.election_us_max
        if last_response_us is None or raft.now.us - last_response_us >= interval_us:
            self._last_response_us[recipient.name, type(msg)] = raft.now.us
            raft.request_maintenance()
            raft.send(recipient, msg)

    def _drop(self, counter_name: str) -> list[Message]:
        """Count a rejected frame, and return an empty list of messages."""
        self._raft.counters.add(counter_name)
        return []


def _without_quorum_votes(messages: list[Message]) -> list[Message]:
    """Remove everything that would count towards a majority.

    A follower puts its term into a ReadIndex to confirm that it still follows the leader, as a
    heartbeat response does. Such a request is kept, but without the term.
    """
    return [
        ReadIndex(msg.batch) if isinstance(msg, ReadIndex) else msg
        for msg in messages
        if type(msg) not in _QUORUM_TYPES
    ]

"""The consensus actor, which connects Raft with cluster management and the store's policies.

In each turn, the actor authenticates incoming frames, drives Raft, and encodes Raft's messages to
other nodes.

The event loop delivers the frames, so the actor keeps it informed of the members' addresses and
keys.
"""

from msgspec.structs import replace

from dkv._limits import SECOND
from dkv._protocol.status import ConsensusStatus
from dkv_actors.consensus.policies import Policies
from dkv_actors.core.cluster import bootstrap_guard
from dkv_actors.core.cluster.access_catch_up import CatchUp
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.admin import Admin
from dkv_actors.core.cluster.announcer import Announcer
from dkv_actors.core.cluster.discovery import NodeInfo, describe_node
from dkv_actors.core.cluster.identity import ClusterIdentity
from dkv_actors.core.cluster.key_rotation import CertificateChecks
from dkv_actors.core.cluster.leader_monitor import LeaderMonitor
from dkv_actors.core.cluster.leader_notifier import LeaderNotifier
from dkv_actors.core.cluster.peer_filter import PeerFilter
from dkv_actors.core.cluster.state_hashes import StateHashChecker
from dkv_actors.core.cluster.watch_hints import WatchHints
from dkv_actors.core.kv.access import unpack_access
from dkv_actors.core.messages.address import Instant, Local, Outbox, Peer, PeerConnection
from dkv_actors.core.messages.codec import MAX_MESSAGES_PER_FRAME, encode_frame
from dkv_actors.core.messages.messages import (
    AccessChanged,
    AdminCall,
    AdminResponse,
    AppendEntries,
    CertificatesLoaded,
    Chunk,
    Durable,
    Envelope,
    FromPeer,
    LogLine,
    MemberCertificate,
    Message,
    NextExpiry,
    OutgoingFrame,
    PeerDisconnected,
    PeerDown,
    PeerList,
    Persist,
    Propose,
    StateHashed,
    Stop,
    Stopped,
    WatchHint,
)
from dkv_actors.core.raft import handlers, transfer, turn
from dkv_actors.core.raft.configuration import Configuration, MemberRecord
from dkv_actors.core.raft.core import (
    ConfigChangeEvent,
    DiskPressureEvent,
    HeartbeatEvent,
    Raft,
    RoleChangeEvent,
)
from dkv_actors.core.raft.log_writer import WriteRequest
from dkv_actors.core.raft.member_health import replication_timeout_us
from dkv_actors.core.raft.roles import Leader

NON_RAFT_MESSAGES = frozenset(
    {
        AccessChanged,
        AdminCall,
        AdminResponse,
        NextExpiry,
        Propose,
        StateHashed,
        WatchHint,
        PeerDisconnected,
        PeerDown,
        CertificatesLoaded,
        Stop,
    }
)

# To bound the size of a frame, it contains at most one of these messages.
_LARGE_MESSAGES = frozenset({AppendEntries, Propose, Chunk})
_MAX_SHUTDOWN_US = 8 * SECOND  # The node gives up on an actor that takes 10 s to stop.


class Consensus:
    """The consensus actor. It implements `dkv_actors.core.actor.Actor`."""

    name = Local.CONSENSUS

    def __init__(
        self,
        raft: Raft,
        identity: ClusterIdentity,
        peer_list: PeerList,
        certificates: tuple[MemberCertificate, ...],
        checks: CertificateChecks,
        join_config: Configuration | None = None,
        *,
        quota_bytes: int,
    ) -> None:
        """Create the actor. Raft starts with the first call to `handle`.

        Args:
            raft: The Raft state that was recovered from disk.
            identity: The cluster that this node belongs to.
            peer_list: The addresses from this node's settings.
            certificates: The node certificates in this node's files, current ones first.
            checks: Reads the members' certificates.
            join_config: The configuration that the leader returned when this node joined, if any.
            quota_bytes: The storage quota that applies while this node leads, or 0 for none.
        """
        self.deadline = 0
        self.counters = raft.counters
        self.append_latency = raft.append_latency
        self.commit_latency = raft.commit_latency

        self._raft = raft
        self._address_book = AddressBook(
            raft.name, raft.disk_id, raft.config, peer_list, certificates, checks, join_config
        )
        self._peer_filter = PeerFilter(raft, self._address_book, identity)
        self._hash_checker = StateHashChecker(raft)
        self._admin = Admin(raft, self._address_book, self._hash_checker)
        self._announcer = Announcer(raft, self._address_book, self._admin)
        self._leader_notifier = LeaderNotifier(raft, self._peer_filter.last_contact_us)
        self._leader_monitor = LeaderMonitor(raft)
        self._catch_up = CatchUp(raft)
        self._watch_hints = WatchHints(raft)
        self._policies = Policies(raft, quota_bytes)

        self._is_started = False
        # During shutdown, leadership may be transferred until this time. Otherwise 0.
        self._shutdown_deadline_us = 0
        self._published_peer_list = PeerList(())
        self._peer_list_cache_key: object = None
        self._published_node_info = self.node_info()
        # An envelope is the header of a frame, which identifies its sender and recipient.
        self._envelope_cache: dict[Peer, Envelope] = {}

    def handle(self, batch: list[Message], now: Instant) -> Outbox:
        """Handle a batch of messages and any expired timers.

        Args:
            batch: Messages from the local actors, and frames from other nodes. May be empty.
            now: The current time.

        Returns:
            The messages and frames to send, in order.

        Raises:
            FatalError: This node must stop, for example because it was removed from the cluster.
        """
        raft = self._raft
        raft.start_turn(now)
        outbox: Outbox = []
        if not self._is_started:
            self._start(outbox)

        for msg in batch:
            if isinstance(msg, FromPeer):
                # Frames are authenticated one by one, because each may change the member list.
                self._handle_frame(msg)
            else:
                self._dispatch(raft.me, msg)

        if self._shutdown_deadline_us:
            self._give_up_leadership()
        if raft.needs_maintenance or now.us >= raft.role.deadline:
            self._run_maintenance(outbox)
        self.deadline = turn.finish(raft)
        if raft.outbox:
            self._flush_raft_outbox(outbox)
        if self._shutdown_deadline_us:
            self._maybe_finish_shutdown(outbox)
        return outbox

    def _start(self, outbox: Outbox) -> None:
        self._is_started = True
        self._leader_notifier.start()
        self._raft.start(self._address_book.lookup_initial_member)
        # If this node's options name it as the only initial member, it would bootstrap a second
        # cluster after losing its disk. Warn about that if the cluster has grown since.
        if warning := bootstrap_guard.own_warning(self._raft):
            self._raft.send(
                Local.EVENT_LOOP,
                LogLine(severity="warning", reason="single_node_mode", message=warning),
            )
        self._announcer.broadcast_hello()
        self._publish_peer_list(outbox)

    def _handle_frame(self, msg: FromPeer) -> None:
        if msg.connection == self._leader_monitor.dead_connection:
            return
        sender, peer_messages = self._peer_filter.receive(msg.key, msg.frame)
        if peer_messages:
            self._leader_monitor.record_frame(sender, msg.connection)
        for peer_message in peer_messages:
            self._dispatch(sender, peer_message)

    def _dispatch(self, sender: Peer, msg: Message) -> None:
        if type(msg) not in NON_RAFT_MESSAGES:
            handlers.receive(self._raft, sender, msg)
            if type(msg) is Durable:
                self._policies.record_compaction(msg.compaction)
        elif isinstance(msg, Propose):
            self._policies.handle_propose(sender, msg)
        elif isinstance(msg, Stop):
            self._begin_shutdown()
        else:
            self._handle_cluster_message(sender, msg)
        if self._raft.events:
            self._process_raft_events()
        if self._admin.pending:
            self._admin.poll()

    def _handle_cluster_message(self, sender: Peer, msg: Message) -> None:
        self._raft.request_maintenance()
        match msg:
            case AdminCall():
                self._admin.handle_call(sender, msg)
            case AdminResponse():
                self._admin.handle_response(msg)
            case AccessChanged():
                self._address_book.update_revocations(unpack_access(msg.access))
                self._peer_filter.invalidate()
            case NextExpiry():
                self._policies.record_next_expiry(msg)
            case StateHashed():
                self._hash_checker.handle_report(sender, msg)
            case WatchHint():
                self._watch_hints.handle_hint(sender, msg)
            case PeerDisconnected():
                self._leader_monitor.handle_disconnected(msg)
            case PeerDown():
                self._leader_monitor.handle_down(msg)
            case CertificatesLoaded():
                self._load_certificates(msg)

    def _process_raft_events(self) -> None:
        """Bring the other components up to date with Raft, before the next step uses them."""
        for event in self._raft.take_events():
            match event:
                case HeartbeatEvent():
                    if event.is_caught_up:
                        # While this node lags, it learns of new members from its peers. Now that
                        # its own log is current, it no longer needs their introductions.
                        self._address_book.clear_introductions()
                    self._hash_checker.on_heartbeat()
                    self._policies.review_members()
                case DiskPressureEvent():
                    self._policies.review_members()
                case ConfigChangeEvent():
                    self._address_book.apply_config_change(event.old_config, event.new_config)
                case RoleChangeEvent():
                    self._policies.on_role_change(event.role)

    def _run_maintenance(self, outbox: Outbox) -> None:
        """Do the periodic work of Raft, the policies and the cluster components."""
        raft = self._raft
        is_timer_due = raft.now.us >= raft.role.deadline
        if is_timer_due and not isinstance(raft.role, Leader):
            # The election timer has expired, perhaps because this node has missed a membership
            # change and does not know the new leader. A Hello gives its peers a chance to tell it.
            self._announcer.broadcast_hello()
        self._announcer.maybe_update_own_record()
        turn.run_timers(raft)
        self._process_raft_events()
        self._policies.run_maintenance(is_heartbeat=is_timer_due)
        turn.run_maintenance(raft)
        self._process_raft_events()
        self._admin.poll()
        self._leader_notifier.update()
        self._catch_up.update()
        self._watch_hints.update()
        self._envelope_cache.clear()
        self._publish_node_info(outbox)
        self._publish_peer_list(outbox)

    def _publish_node_info(self, outbox: Outbox) -> None:
        """Update the gateway's answer to `join_info`, ahead of Raft's messages of this turn.

        Only a bootstrap, a snapshot or a configuration changes the answer, and maintenance runs in
        every turn until those are complete.
        """
        info = self.node_info()
        if info != self._published_node_info:
            self._published_node_info = info
            outbox.append((Local.GATEWAY, info.to_message()))

    # -- Shutdown --------------------------------------------------------------------------------
    def _begin_shutdown(self) -> None:
        """Give a leader time to transfer its leadership. Any other node stops at once."""
        raft = self._raft
        timeout_us = replication_timeout_us(raft) if isinstance(raft.role, Leader) else 0
        self._shutdown_deadline_us = raft.now.us + min(timeout_us, _MAX_SHUTDOWN_US)

    def _give_up_leadership(self) -> None:
        raft = self._raft
        if isinstance(raft.role, Leader):
            transfer.hand_over_before_shutdown(raft, raft.role)
        else:
            # The successor has caught up, and only its election is left to wait for.
            election_end_us = raft.now.us + raft.timing.election_us_max
            self._shutdown_deadline_us = min(self._shutdown_deadline_us, election_end_us)
            # This node still votes, but must not win, or its exit would cause another election.
            raft.role.reschedule_election(self._shutdown_deadline_us + raft.timing.election_us_min)

    def _maybe_finish_shutdown(self, outbox: Outbox) -> None:
        raft = self._raft
        # Until the successor has won, it may need this node's vote, possibly more than once.
        is_still_needed = transfer.is_in_progress(raft) or raft.role.leader is None
        if is_still_needed and raft.now.us < self._shutdown_deadline_us:
            self.deadline = min(self.deadline, self._shutdown_deadline_us)
        else:
            self._shutdown_deadline_us = 0
            outbox.append((Local.NODE, Stopped(self.name.value)))

    # -- The peer list ---------------------------------------------------------------------------
    def _load_certificates(self, msg: CertificatesLoaded) -> None:
        self._address_book.load_certificates(msg.nodes)
        self._peer_filter.invalidate()
        # Publish the list even if it is unchanged, because that makes the event loop check whether
        # its listening sockets must switch to new keys.
        self._published_peer_list = PeerList(())
        # The gateway thus presents a new server certificate from the moment the port has its key.
        self._raft.send(Local.GATEWAY, msg)

    def _publish_peer_list(self, outbox: Outbox) -> None:
        """Send the peer list if it has changed.

        The list must precede Raft's messages in the outbox, because the event loop needs its
        addresses and keys to deliver them.
        """
        config = self._raft.config
        cache_key = (config, self._address_book.introductions, self._address_book.version)
        if cache_key == self._peer_list_cache_key:
            return
        self._peer_list_cache_key = cache_key
        peer_list = self._address_book.peer_list(config)
        if peer_list == self._published_peer_list:
            return
        self._published_peer_list = peer_list
        outbox.append((Local.EVENT_LOOP, peer_list))
        # Addresses that only another member has vouched for must not be passed on to clients.
        if not peer_list.unconfirmed:
            outbox.append((Local.GATEWAY, peer_list))

    # -- Encoding --------------------------------------------------------------------------------
    def _flush_raft_outbox(self, outbox: Outbox) -> None:
        """Move Raft's messages to `outbox`, combining the messages for each peer into frames."""
        messages_by_peer: dict[Peer, list[Message]] = {}
        for destination, msg in self._raft.take_outbox():
            if isinstance(destination, Peer):
                assert not isinstance(msg, bytes)
                messages = messages_by_peer.setdefault(destination, [])
                messages.append(msg)
                if type(msg) in _LARGE_MESSAGES or len(messages) == MAX_MESSAGES_PER_FRAME:
                    frame = self._encode_frame(destination, messages_by_peer.pop(destination))
                    outbox.append((PeerConnection(destination.name), frame))
            elif type(msg) is WriteRequest:
                outbox.append((destination, self._encode_write(msg)))
            else:
                outbox.append((destination, msg))
        for peer, messages in messages_by_peer.items():
            outbox.append((PeerConnection(peer.name), self._encode_frame(peer, messages)))

    def _encode_write(self, request: WriteRequest) -> Persist:
        """Attach the frames that the log actor must send once the write is durable."""
        if not request.send_after_sync:
            return request.persist
        frames = [
            OutgoingFrame(peer.name, self._encode_frame(peer, [msg]))
            for peer, msg in request.send_after_sync
        ]
        return replace(request.persist, send_after_sync=tuple(frames))

    def _encode_frame(self, recipient: Peer, messages: list[Message]) -> bytes:
        envelope = self._envelope_cache.get(recipient)
        if envelope is None:
            envelope = self._peer_filter.make_envelope(recipient)
            self._envelope_cache[recipient] = envelope
        return encode_frame(envelope, messages)

    # -- Status ----------------------------------------------------------------------------------
    def node_info(self) -> NodeInfo:
        """Return this node's answer to `join_info`. Thread-safe."""
        return describe_node(self._raft, self._peer_filter.identity.seed)

    def committed_members(self) -> tuple[MemberRecord, ...]:
        """Return the records of the committed configuration, for monitoring. Thread-safe."""
        return self._raft.config_history.committed.records

    def status(self) -> ConsensusStatus:
        """Return this actor's section of the node status."""
        raft = self._raft
        role = raft.role
        status = ConsensusStatus(
            role=type(role).__name__.lower(),
            is_learner=raft.name not in raft.config.voters,
            term=raft.term,
            voted_for=raft.voted_for,
            leader=role.leader.name if role.leader else "",
            last_index=raft.log.last.index,
            commit_index=raft.commit_index,
            persisted_index=raft.persisted_index,
            dispatched_index=raft.state_machine.dispatched_index,
            min_match_index=raft.min_match_index,
            disk_id=raft.disk_id,
            boot_id=raft.me.boot_id,
            has_initial_config=raft.config.has_initial_config,
            bootstrapped=raft.is_bootstrapped,
            members=dict(raft.config.members),
            feature_level=raft.config.feature_level,
            feature_level_max=raft.settings.max_feature_level,
            version=raft.settings.release.version,
            replaced_disks=sorted(self._peer_filter.replaced_disks),
            counters=self.counters.as_dict(),
        )
        if isinstance(role, Leader):
            # This is safe on any thread, because the leader replaces `progress` as a whole.
            status.match_index = {
                name: progress.match_index for name, progress in role.progress.items()
            }
            status.diverged_voters = list(self._hash_checker.diverged_voters)
        return status

"""The consensus actor: puts Raft (dkv/raft) together with what surrounds it (dkv/cluster).

It also packs the frames to other nodes, seals letters into Writes for the log, tells the event loop
the addresses and keys of the members, and reports facts for `status`.
"""

from typing import Any

from msgspec.structs import replace

from dkv.cluster import bootstrap_guard
from dkv.cluster.address_book import AddressBook
from dkv.cluster.admin import Admin
from dkv.cluster.announcer import Announcer
from dkv.cluster.catch_up import CatchUp
from dkv.cluster.key_rotation import SerialReader, no_serial
from dkv.cluster.leader_notifier import LeaderNotifier
from dkv.cluster.peer_filter import ClusterIdentity, PeerFilter
from dkv.cluster.state_hashes import HashComparison
from dkv.messages.address import Instant, Local, Outbox, Peer, PeerConnection
from dkv.messages.codec import MAX_MESSAGES_PER_FRAME, encode_frame
from dkv.messages.messages import (
    AccessChanged,
    AdminCall,
    AdminResponse,
    AppendEntries,
    Chunk,
    Envelope,
    FromPeer,
    LogLine,
    OutgoingFrame,
    PeerList,
    Persist,
    Propose,
    StateHashed,
    Stop,
    Stopped,
)
from dkv.raft import handlers, transfer, turn
from dkv.raft.configuration import Configuration
from dkv.raft.core import Raft, Reconfigured
from dkv.raft.roles import Leader

NON_RAFT_MESSAGES: frozenset[type] = frozenset(
    (AccessChanged, AdminCall, AdminResponse, StateHashed, PeerList, Stop)
)


class Consensus:
    """The actor. See `dkv_actors.actor.Actor` for `deadline`, `handle` and `facts`."""

    name = Local.CONSENSUS

    def __init__(
        self,
        raft: Raft,
        identity: ClusterIdentity,
        peer_list: PeerList,
        serial_of: SerialReader = no_serial,
        joined: Configuration | None = None,
    ) -> None:
        self._raft = raft
        self.counters = raft.counters
        self.append_latency = raft.append_latency
        self.commit_latency = raft.commit_latency
        book = AddressBook(raft.name, raft.disk_id, raft.config, peer_list, serial_of, joined)
        self._book = book
        raft.describe = book.describe
        self._peer_filter = PeerFilter(raft, book, identity)
        self._hashes = HashComparison(raft)
        self._admin = Admin(raft, book, self._hashes)
        self._announcer = Announcer(raft, book, self._admin)
        self._news = LeaderNotifier(raft, self._peer_filter.heard_us)
        self._catch_up = CatchUp(raft)
        self._roster = PeerList(())  # as it was last sent
        self._roster_source: tuple[Any, ...] | None = None  # from what that one was made
        self._stopping_us = 0  # after a Stop: until when leadership may still be transferred
        self._begun = False
        self._routes: dict[
            Peer, tuple[PeerConnection, Envelope]
        ] = {}  # made once between two chores
        self.deadline = 0

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        raft = self._raft
        raft.now = now
        out: Outbox = [] if self._begun else self._begin()
        for msg in batch:
            sender = raft.me
            letters = [msg]
            if type(msg) is FromPeer:  # one at a time: a frame may change who is a member
                sender, letters = self._peer_filter.read(msg.key, msg.frame)
            for admitted in letters:
                if type(admitted) in NON_RAFT_MESSAGES:
                    self._handle_beside_raft(sender, admitted)
                else:
                    handlers.receive(raft, sender, admitted)
                if raft.events or self._admin.waiting:
                    self._follow_raft()
        if self._stopping_us:
            if isinstance(raft.role, Leader):
                transfer.hand_over(raft, raft.role)
            else:  # it still votes, but must not win: its end would cost one more election
                raft.role.deadline = self._stopping_us + raft.timing.election_us_min
        if not raft.is_steady or now.us >= raft.role.deadline:
            self._do_chores(out)
        self.deadline = turn.end(raft)
        if raft.outbox:
            self._address(out)
        if self._stopping_us:
            # Until the successor leads, it may need this node's vote, perhaps a second time.
            is_needed = transfer.is_under_way(raft) or raft.role.leader is None
            if now.us < self._stopping_us and is_needed:
                self.deadline = min(self.deadline, self._stopping_us)
            else:
                self._stopping_us = 0
                out.append((Local.NODE, Stopped(self.name.value)))
        return out

    def _begin(self) -> Outbox:
        self._begun, self._news.led_us = True, self._raft.now.us
        turn.begin(self._raft)
        if warning := bootstrap_guard.own_warning(self._raft):
            self._raft.send(Local.EVENT_LOOP, LogLine("warning", "bootstrap", warning))
        self._announcer.say_hello()
        return self._update_roster()

    def _handle_beside_raft(self, sender: Peer, msg: Any) -> None:
        raft = self._raft
        role = self._raft.role
        if isinstance(msg, Stop):
            patience_us = raft.timing.election_us_max if isinstance(role, Leader) else 0
            self._stopping_us = raft.now.us + patience_us
            return
        raft.is_steady = False
        if isinstance(msg, AdminCall):
            self._admin.ask(sender, msg)
        elif isinstance(msg, AdminResponse):
            self._admin.return_answer(msg)
        elif isinstance(msg, AccessChanged):
            self._book.access = msg.access
        elif isinstance(msg, StateHashed):
            self._hashes.report(sender, msg)
        else:
            self._reload_roster(msg)

    def _follow_raft(self) -> None:
        """Bring what surrounds Raft up to date, before anything reads it."""
        events = self._raft.events
        self._raft.events = []
        for event in events:
            if isinstance(event, Reconfigured):
                self._book.follow(event.before, event.now)
            else:
                if event.is_current:
                    self._book.confirm()
                self._hashes.repeat()
        self._admin.answer_waiting()

    def _do_chores(self, out: Outbox) -> None:
        raft = self._raft
        if raft.now.us >= raft.role.deadline and not isinstance(raft.role, Leader):
            self._announcer.say_hello()  # no leader was heard for an election timeout
        self._announcer.announce_move()
        turn.do_chores(raft)
        if raft.events or self._admin.waiting:
            self._follow_raft()
        self._news.tell_gateway()
        self._catch_up.update()
        self._routes.clear()
        out.extend(self._update_roster())

    # -- the roster ------------------------------------------------------------------------------
    def _reload_roster(self, msg: PeerList) -> None:
        """Take over the members' addresses and keys after the certificate files were read again."""
        self._book.read_settings(msg, self._raft.config)
        # Send the roster even if it is the same: it also makes the ports check their keys.
        self._roster_source = None
        self._roster = PeerList(())

    def _update_roster(self) -> Outbox:
        """The roster, if it has changed. It must go out before this turn's other letters: the event
        loop needs the keys and addresses in it to send them."""
        raft = self._raft
        known = raft.config, self._book.newer, self._book.changes
        if known == self._roster_source:
            return []
        self._roster_source = known
        peer_list = self._book.peer_list(raft.config)
        if peer_list == self._roster:
            return []
        self._roster = peer_list
        links: Outbox = [(Local.EVENT_LOOP, peer_list)]
        return links if peer_list.unconfirmed else [*links, (Local.GATEWAY, peer_list)]

    # -- frames ----------------------------------------------------------------------------------
    def _address(self, out: Outbox) -> None:
        """Move Raft's letters to `out`. Those to other nodes are packed into frames, and those
        inside Writes are sealed."""
        posted = self._raft.outbox
        self._raft.outbox = []
        groups: dict[Peer, list[Any]] = {}
        msg: Any  # Raft's Writes hold peers and letters, not yet names and frames
        for to, msg in posted:
            kind = type(msg)
            if type(to) is Peer:
                groups.setdefault(to, []).append(msg)
                is_large = kind is AppendEntries or kind is Propose or kind is Chunk
                if is_large or len(groups[to]) == MAX_MESSAGES_PER_FRAME:
                    out.append(self._frame(to, groups.pop(to)))
            elif kind is Persist and msg.send_after_sync:
                sealed = []
                for peer, promise in msg.send_after_sync:
                    sealed.append(OutgoingFrame(peer.name, self._frame(peer, [promise])[1]))
                out.append((to, replace(msg, send_after_sync=tuple(sealed))))
            else:
                out.append((to, msg))
        for to, group in groups.items():
            out.append(self._frame(to, group))

    def _frame(self, to: Peer, letters: list[Any]) -> tuple[PeerConnection, bytes]:
        route = self._routes.get(to)
        if route is None:
            route = self._routes[to] = PeerConnection(to.name), self._peer_filter.envelope(to)
        return route[0], encode_frame(route[1], letters)

    # -- facts -----------------------------------------------------------------------------------
    def is_bootstrapping(self) -> bool:
        """Whether this is a founder whose log has no configuration yet. Any thread may ask."""
        return not (self._raft.joining or self._raft.config.is_formed)

    def status(self) -> dict[str, Any]:
        raft = self._raft
        role = raft.role
        facts: dict[str, Any] = {
            "role": type(role).__name__.lower(),
            "term": raft.term,
            "vote": raft.voted_for,
            "leader": role.leader.name if role.leader else "",
            "last": raft.tail.last.index,
            "commit": raft.commit_index,
            "saved": raft.persisted_index,
            "handed": raft.state_machine.dispatched_index,
            "held_by_all": raft.min_match,
            "disk": raft.disk_id,
            "boot": raft.me.boot_id,
            "formed": raft.config.is_formed,
            "opened": raft.is_bootstrapped,
            "members": dict(raft.config.members),
            "level": raft.config.feature_level,
            "level_max": raft.settings.max_feature_level,
            "version": raft.settings.release.version,
            "replaced": sorted(self._peer_filter.replaced),
            "counters": self.counters.as_dict(),
        }
        if isinstance(role, Leader):
            facts["match"] = {name: p.match_index for name, p in role.progress.copy().items()}
            facts["differing"] = self._hashes.differing
        return facts

"""Decides which letters of other nodes consensus may read, and answers some of the others.

The filter never looks at a term, because a node that is no member must not change one. It checks:

    cluster, first entry   of another cluster, or with other limits: answered with our settings
    name, key, disk        all three must be those of one member (`sender_status`)
    to_disk, to_boot       if meant for another disk or boot of this node: answered with Hello
    boot                   a second process with the disk of one that is active is not heard
    formed                 once open, a node takes letters of leaders and candidates only if
                           they know the same first configuration

A sender that this node does not know is never believed, even if it may be a new member: a former
member knows as much about the cluster, and anybody with a certificate could claim it. Other members
introduce a new one (`address_book`). Two senders are told why they are refused:

    Removed        its disk was a member's; or its key was, and no member has that key now
    DiskReplaced   it has a member's name and key, but another disk and no knowledge of our FORMED

Both letters end the node that receives them, so one member's word is not enough. Removed counts
from a majority of the other voters, because so many can have decided it; DiskReplaced from a
majority of all.

Where a majority is counted, a node whose key is known only from another member does not count: one
stolen key could introduce many.
"""

from hashlib import blake2b
from typing import Any, NamedTuple

from dkv.cluster.address_book import AddressBook
from dkv.cluster.sender_status import MemberRegister, SenderStatus
from dkv.errors import EvictedError, ExitCode, FatalError
from dkv.ids import ClusterSeed
from dkv.limits import ClusterLimits
from dkv.messages.address import Local, Peer
from dkv.messages.codec import DecodeError, decode_frame
from dkv.messages.messages import (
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
    PreVote,
    PreVoteResponse,
    ReadIndex,
    Removed,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from dkv.raft.configuration import Configuration, MemberRecord
from dkv.raft.core import Raft
from dkv.raft.membership_rules import removal
from dkv.raft.quorum import majority

_FOR_THIS_FILTER = frozenset((Hello, ClusterMismatched, DiskReplaced, Removed))
_OF_LEADERS = frozenset(
    (AppendEntries, Heartbeat, Commit, InstallSnapshot, Chunk, TimeoutNow, RequestVote, PreVote)
)
_COUNTED = frozenset(
    (AppendAccepted, HeartbeatResponse, PreVoteResponse, VoteResponse)
)  # count for a majority
REJOIN = (
    "If it is lost: run `dkvctl member replace NAME` against the other members, and start this "
    "node with an empty directory"
)

_RESTORED_APART = "one of the two was restored from a backup, or each from another one"


class ClusterIdentity(NamedTuple):
    """This node's cluster: its seed and limits, and the cluster id and first checksum that prove
    them."""

    seed: ClusterSeed
    limits: ClusterLimits
    cluster_id: bytes
    genesis_checksum: bytes
    directory: str  # the data directory, for messages


class PeerFilter:
    def __init__(self, raft: Raft, book: AddressBook, identity: ClusterIdentity) -> None:
        self.raft = raft
        self._book = book
        self.identity = identity
        self.heard_us: dict[str, int] = {}  # when each member was last heard
        self._register = MemberRegister(raft, book)
        self._accepted: dict[str, tuple[Envelope, bytes, Peer]] = {}  # the last accepted, with keys
        self._answered_us: dict[tuple[str, type], int] = {}
        self.replaced: dict[str, int] = {}  # name -> a disk that claims it and is no member's
        self._disowned_by: set[str] = set()  # members that know another disk under our name
        self._removed_by: set[str] = set()  # members that say this node was removed

    @property
    def _config(self) -> Configuration:
        """The newest configuration that this node knows."""
        return self._book.current(self.raft.config)

    @property
    def _settled(self) -> Configuration:
        """The newest configuration that this node knows to be committed."""
        return self._book.current(self.raft.config_history.committed)

    # -- out -------------------------------------------------------------------------------------
    def envelope(self, to: Peer) -> Envelope:
        """The envelope of a frame to this member."""
        identity = self.identity
        me = self.raft.me
        formed = self.raft.config.formed_checksum
        return Envelope(
            identity.cluster_id,
            identity.genesis_checksum,
            me.name,
            me.disk_id,
            me.boot_id,
            to.disk_id,
            to.boot_id,
            formed,
        )

    # -- in --------------------------------------------------------------------------------------
    def read(self, key: bytes, frame: bytes) -> tuple[Peer, list[Any]]:
        """The sender of a frame, and the letters that consensus may read. The others are counted,
        and answered if that helps. `key` is the connection's; it is empty for this node's own
        letters, and without security. A frame with a removed member's key is not even decoded."""
        raft = self.raft
        register = self._register
        if register.is_old():
            register.renew()
            self._accepted.clear()
        if key in register.former:
            owner = register.former[key]
            if (
                not self._config.get_disk_id(owner.name) and owner.name != raft.name
            ):  # no successor yet
                removed = Removed(self._settled.index, owner.disk_id)
                self._answer(Peer(owner.name, 0, 0), removed)
            return raft.me, self._drop("peer_was_removed")
        try:
            envelope, letters = decode_frame(frame)
        except DecodeError:
            return raft.me, self._drop("peer_frame_malformed")
        last = self._accepted.get(envelope.name)
        if last is not None and last[0] is envelope and last[1] == key:
            self.heard_us[envelope.name] = raft.now.us
            return last[2], self._read(envelope, key, letters)  # nothing has changed
        sender = Peer(envelope.name, envelope.disk_id, envelope.boot_id)
        return sender, self._admit(key, sender, envelope, letters)

    def _admit(self, key: bytes, sender: Peer, envelope: Envelope, letters: list[Any]) -> list[Any]:
        """Judge an envelope that is not the last accepted one of its sender."""
        raft = self.raft
        if envelope.name == raft.name:
            is_own = sender == raft.me and not key
            return letters if is_own else self._drop("peer_has_our_name")
        if (envelope.cluster_id, envelope.genesis_checksum) != (
            self.identity.cluster_id,
            self.identity.genesis_checksum,
        ):
            self._compare(sender, letters)
            return self._drop("peer_of_another_cluster")
        status = self._register.of(key, envelope)
        if status is SenderStatus.REMOVED:
            self._answer(sender, Removed(self._settled.index))
            return self._drop("peer_was_removed")
        if status is SenderStatus.STRANGER:
            return self._drop("peer_is_no_member")
        if envelope.to_disk_id not in (0, raft.disk_id):
            self._answer(sender, self._book.hello(raft.config_history.committed))
            return self._drop("letter_for_another_disk")
        if envelope.to_boot_id not in (0, raft.me.boot_id):
            self._answer(sender, self._book.hello(raft.config_history.committed))
            return self._drop("letter_for_another_boot")
        if status is not SenderStatus.MEMBER:
            self._accepted.pop(envelope.name, None)
            return self._refuse(status, sender, envelope, letters)
        if self._is_second_process(sender):
            return self._drop("peer_runs_twice")
        self.replaced.pop(envelope.name, None)
        raft.peers[envelope.name] = sender
        raft.is_steady = False
        self.heard_us[envelope.name] = raft.now.us
        if self._book.has_key(envelope.name, key, raft.config):
            self._accepted[envelope.name] = envelope, key, sender
        else:
            letters = [x for x in letters if type(x) not in _COUNTED]
            letters = [ReadIndex(x.batch) if type(x) is ReadIndex else x for x in letters]
        return self._read(envelope, key, letters)

    def _is_second_process(self, sender: Peer) -> bool:
        """Whether another process with this disk was heard a moment ago. Then this one runs on a
        copy of the disk, or the node was restarted and must wait for that moment. If a copy that
        lacks nothing could take the place, the original would miss entries, and end for that."""
        last = self._accepted.get(sender.name)
        if last is None or last[0].disk_id != sender.disk_id or last[0].boot_id == sender.boot_id:
            return False
        silent_us = self.raft.now.us - self.heard_us[sender.name]
        return silent_us < self.raft.timing.election_us_min

    def _read(self, envelope: Envelope, key: bytes, letters: list[Any]) -> list[Any]:
        """The letters of a member that are for consensus. Some are for this filter. Those of
        leaders and candidates count only with our FORMED."""
        config = self.raft.config
        is_of_ours = (
            envelope.bootstrap_checksum == config.formed_checksum or not config.opened_index
        )
        if is_of_ours and _FOR_THIS_FILTER.isdisjoint(map(type, letters)):
            return letters  # as nearly always
        found = []
        self.raft.is_steady = False
        for msg in letters:
            kind = type(msg)
            if kind in _FOR_THIS_FILTER:
                self._handle(envelope, key, msg)
            elif is_of_ours or kind not in _OF_LEADERS:
                found.append(msg)
            else:
                self.raft.counters.add("letter_of_another_formation")
        return found

    def _handle(self, envelope: Envelope, key: bytes, msg: Any) -> None:
        raft = self.raft
        name = envelope.name
        teller = MemberRecord(name, envelope.disk_id, key=key)
        if isinstance(msg, DiskReplaced | Removed):
            if not self._book.has_key(name, key, raft.config):
                raft.counters.add("ended_by_who_was_introduced")  # a stolen key could make many
            elif isinstance(msg, Removed):
                self._count_removal(name, msg)
            else:
                self._disowned(name, msg)
        elif isinstance(msg, Hello) and msg.members:
            self._book.hear(teller, msg, raft.config_history)
        elif isinstance(msg, Hello):
            self._book.hear_of_move(teller, msg, raft.config)
            if msg.index < self._settled.index:
                sender = Peer(name, envelope.disk_id, envelope.boot_id)
                self._answer(sender, self._book.introduce(self._settled))

    def _count_removal(self, by: str, msg: Removed) -> None:
        """Count a member that says that this node was removed; at a majority, end the node. (The
        node's own log hardly ever says so if it was away at that time.) If the name has joined
        again since, a lagging member or a late letter may say this wrongly."""
        raft = self.raft
        settled = self._settled
        if settled.is_member(raft.name, raft.disk_id) and msg.index < settled.index:
            raft.counters.add("removed_by_who_lags")
            return
        others = {name for name in self._config.voters if name != raft.name}
        if by in others and by not in self._removed_by:
            self._removed_by.add(by)
            message = f"{by} says that {raft.name} was removed from the cluster"
            raft.send(Local.EVENT_LOOP, LogLine("warning", "removed", message))
        if len(self._removed_by & others) >= majority(len(others)):
            raise removal(raft.name, msg.index)

    def _refuse(
        self, status: SenderStatus, sender: Peer, envelope: Envelope, letters: list[Any]
    ) -> list[Any]:
        """Refuse a member's name and key with a disk that is not the member's."""
        if status is SenderStatus.INVITED:
            return self._drop("peer_is_only_invited")
        # It may be a later disk of that member. A new node may not know its own FORMED yet.
        if (
            envelope.bootstrap_checksum == self.raft.config.formed_checksum
            or self._book.is_replaying(self.raft.config)
        ):
            return self._drop("peer_disk_unknown")
        # Its disk was replaced or emptied, or belongs to an earlier formation: tell it so.
        for msg in letters:
            if isinstance(msg, DiskReplaced):
                self._disowned(sender.name, msg)
        if self.replaced.get(sender.name) != sender.disk_id:
            self.replaced[sender.name] = sender.disk_id
            self._say_replaced(sender)
        self._answer(sender, DiskReplaced(is_bootstrapped=self.raft.config.opened_index > 0))
        return self._drop("peer_disk_replaced")

    def _say_replaced(self, sender: Peer) -> None:
        raft = self.raft
        size = len(raft.config.voters)
        message = (
            f"{sender.name} has come with another disk than the cluster's member {sender.name}"
        )
        severity = "warning"
        if size - len(self.replaced) < majority(size):
            severity = "error"  # never left out, however soon after another line of this reason
            message += (
                f". QUORUM LOST: the disks of {', '.join(sorted(self.replaced))} were members and "
                f"are gone; this disk holds what it had. Put the old data directories back"
            )
            if not raft.config.opened_index:
                message += (
                    ", or, as the cluster never opened and nothing was acknowledged, empty all"
                )
        raft.send(Local.EVENT_LOOP, LogLine(severity, "disk_replaced", message))

    def _disowned(self, by: str, msg: DiskReplaced) -> None:
        """Another node knows another disk under our name. An empty disk ends its node at once; one
        that has a configuration only when a majority of the members says so."""
        raft = self.raft
        if self._book.is_replaying(raft.config):
            raft.counters.add("disowned_by_who_lags")  # the leader has already let this node join
            return
        self._disowned_by.add(by)
        size = len(raft.config.voters)
        if raft.config.is_formed and len(self._disowned_by) < majority(size):
            return
        if raft.config.is_formed:
            what = (
                f"{self.identity.directory} holds an earlier or another formation of this cluster: "
                f"{', '.join(sorted(self._disowned_by))} know another disk as {raft.name}. "
                f"Put today's data directory back. {REJOIN}"
            )
        else:
            what = (
                f"DiskReplaced: {raft.name} is a member of this cluster with another disk than "
                f"the empty one in {self.identity.directory}. Put the old data directory back. "
                f"{REJOIN}"
            )
            if msg.is_bootstrapped:
                raise EvictedError(ExitCode.DISK_REPLACED, what)
            what += (
                ". If the cluster never opened (its nodes say so), nothing was acknowledged: "
                "stop all nodes and empty all data directories"
            )
        raise FatalError(ExitCode.DISK_REPLACED, what)

    # -- other clusters, in words ----------------------------------------------------------------
    def _compare(self, sender: Peer, letters: list[Any]) -> None:
        """A node of another cluster: log what differs, or send it our settings so that it can."""
        for msg in letters:
            if isinstance(msg, ClusterMismatched):
                message = f"{sender.name} belongs to another cluster than this node: "
                message += "; ".join(self._differences(msg)) or _RESTORED_APART
                self.raft.send(Local.EVENT_LOOP, LogLine("error", "misfit", message))
                return
        self._answer(sender, self._mismatch())

    def _mismatch(self) -> ClusterMismatched:
        seed = self.identity.seed
        limits = self.identity.limits
        names = tuple(sorted(seed.names))
        # This hash is enough to compare two tokens, but not to learn one.
        token = blake2b(seed.token.encode(), digest_size=8, person=b"dkv token").digest()
        return ClusterMismatched(names, token, seed.authority[:8], tuple(limits))

    def _differences(self, theirs: ClusterMismatched) -> list[str]:
        ours = self._mismatch()
        found = []
        if theirs.names != ours.names:
            found.append(
                f"its --initial-cluster names {', '.join(theirs.names)}, "
                f"ours {', '.join(ours.names)}"
            )
        if theirs.token_check != ours.token_check:
            found.append("its --initial-cluster-token differs")
        if theirs.authority_check != ours.authority_check:
            found.append("its certificates are of another authority")
        limits = zip(ClusterLimits._fields, ours.limits, theirs.limits, strict=False)
        for name, our, their in limits:
            if our != their:
                found.append(f"its --{name.replace('_', '-')} is {their}, ours {our}")
        return found

    # -- answers ---------------------------------------------------------------------------------
    def _answer(self, to: Peer, msg: Any) -> None:
        """Send each kind of answer once per election timeout and member, so that two nodes do not
        answer each other for ever. Kinds are counted apart: a Hello must not suppress a
        DiskReplaced."""
        now = self.raft.now.us
        answer = (to.name, type(msg))
        pause_us = self.raft.timing.election_us_max
        if now - self._answered_us.get(answer, -pause_us) >= pause_us:
            self._answered_us[answer] = now
            self.raft.is_steady = False
            self.raft.send(to, msg)

    def _drop(self, reason: str) -> list[Any]:
        self.raft.counters.add(reason)
        return []

"""Addresses and keys of the members, also of those that this node's own log does not know yet.

Each source counts until a better one replaces it:

    this node's settings       at start, or when its files are read again (command line, local
                               settings, certificates), until a configuration says otherwise: all
                               addresses may have changed since the log was written
    its configurations         what a new configuration changes is newer than all before
    a member, about itself     it has moved; until a configuration changes its record
    a member, about others     `newer`, see below

A new member replays configurations that are long outdated, with keys and disks that were removed
since. So it uses the configuration that it got when it joined until its log has reached that one
(`current`).

A node that was away does not know which members have joined meanwhile. One of them may lead by now,
but its own word does not count: anybody with a certificate could claim it. So a node that hears no
leader sends Hello to all members that it knows, with the index of its last committed configuration.
A member that knows a later one answers with its members and their addresses. Their letters are then
accepted like those of members, until this node's own log says who the members are. Only the log
says who votes.

What one member says about others must not outlive that member: its key may have been stolen, and it
may have been removed for that. So this is kept apart, not saved, not passed on, and forgotten as a
whole. Nor does it hide what others say: a node is accepted if any member names it. If two members
state different addresses, the one that spoke last counts; each speaks about once per second.
"""

from typing import NamedTuple

from dkv.cluster.key_rotation import SerialReader, was_replaced
from dkv.ids import is_valid_address, is_valid_name
from dkv.kv.access import UNRESTRICTED, Access
from dkv.limits import MAX_MEMBERS
from dkv.messages.entries import Caller
from dkv.messages.messages import DiskMember, Hello, MemberAddress, PeerList
from dkv.raft.configuration import Configuration, ConfigurationHistory, MemberRecord


class Statement(NamedTuple):
    """What one member says about who the members are. `teller` is that member, or the one that
    introduced it."""

    teller: MemberRecord
    members: Configuration


class AddressBook:
    """`name` and `disk` are this node's, `peer_list` is from its settings. `joined` is the
    configuration that the leader returned when this node joined, if it did."""

    def __init__(
        self,
        name: str,
        disk: int,
        config: Configuration,
        peer_list: PeerList,
        serial_of: SerialReader,
        joined: Configuration | None = None,
    ) -> None:
        self._name = name
        self._disk = disk
        self.serial_of = serial_of
        self.own: MemberAddress | None = None  # from this node's settings, as are the certificates
        self.access: Access = UNRESTRICTED  # only its revocations are kept up to date
        self._certificates: dict[str, bytes] = {}
        self._stated: dict[str, MemberAddress] = {}  # from settings and configurations
        self._moved: dict[str, MemberAddress] = {}  # from members, about themselves
        self.newer: tuple[Statement, ...] = ()  # one per member, the latest first
        self.changes = 0
        self._joined = joined
        current = self.current(config)
        for record in (*current.removed, *current.records):
            self._note(_place(record))
        self.read_settings(peer_list, config)

    def current(self, config: Configuration) -> Configuration:
        """Return this configuration of the log, or the one from joining if that is newer."""
        joined = self._joined
        return joined if joined is not None and config.index < joined.index else config

    def is_replaying(self, config: Configuration) -> bool:
        """Return whether this configuration of the log is from before this node joined."""
        return self.current(config) is not config

    def read_settings(self, peer_list: PeerList, config: Configuration) -> None:
        """Take addresses and keys from this node's settings. An empty value changes nothing. Nor
        does a key that was replaced, or a removed member's: its certificate may still be among the
        files."""
        self._certificates.update(peer_list.certificates)
        self.own = next((m for m in peer_list.members if m[0] == self._name), self.own)
        current = self.current(config)
        for name, peer, key, client in peer_list.members:
            stated = MemberRecord(name, key=key, certificate=self.certificate(name))
            is_old = was_replaced(current, stated, self.serial_of) or key in current.spent_keys
            record = current.record(name)
            if self.is_replaying(config) and record and record.key and not record.certificate:
                is_old = True  # a leader of 0.4 sends no certificate with which to compare ours
            self._note(MemberAddress(name, peer, b"" if is_old else key, client))

    def _note(self, member: MemberAddress) -> None:
        known = self._stated.get(member[0])
        self._stated[member[0]] = merged = _over(known, member)
        self.changes += merged != known

    # -- what is known ---------------------------------------------------------------------------
    def known(self, name: str) -> MemberAddress:
        """A member's address and key, without what other members say about it."""
        member = self._stated.get(name, MemberAddress(name, "", b"", ""))
        return _over(member, self._moved.get(name, member))

    def certificate(self, name: str) -> bytes:
        """A member's certificate in this node's settings; empty if there is none."""
        return self._certificates.get(name, b"")

    def is_revoked(self, name: str, key: bytes, certificate: bytes) -> bool:
        """Return whether a node's key or certificate is revoked. Without security, none is."""
        caller = Caller(name, serial=self.serial_of(certificate), key=key)
        return bool(key) and self.access.is_revoked(caller)

    def describe(self, name: str) -> MemberRecord:
        """A founder's record for the first configuration, without its disk."""
        _name, peer, key, client = self.known(name)
        certificate = self.certificate(name)
        return MemberRecord(
            name, peer_address=peer, client_address=client, key=key, certificate=certificate
        )

    def of(self, name: str) -> MemberAddress:
        """The address to write to and the key to accept, also from what other members say."""
        records = [statement.members.record(name) for statement in self.newer]
        record = next(filter(None, records), None)
        if record is None:
            return self.known(name)
        member = _over(self._stated.get(name), _place(record))
        return _over(member, self._moved.get(name, member))

    def key_of(self, name: str) -> bytes:
        return self.of(name)[2]

    def has_key(self, name: str, key: bytes, config: Configuration) -> bool:
        """Whether this is the member's key by our log or our settings, and not only by another
        member's word."""
        record = self.current(config).record(name)
        return key in (record.key if record else b"", self.known(name)[2])

    def is_new(self, config: Configuration) -> bool:
        """Whether this node is still bootstrapping its cluster. Then the members are those in its
        settings, with any disk. A removed member is not new: its log knows the others' disks, and
        it may lead until its removal is committed."""
        config = self.current(config)
        is_known = config.is_member(self._name, self._disk) or config.has_removed(self._disk)
        return not (config.is_formed and is_known)

    def names(self, config: Configuration) -> tuple[str, ...]:
        """The names of the members, as far as this node knows."""
        newer = [name for statement in self.newer for name in statement.members.names]
        initial_members = tuple(self._stated) if self.is_new(config) else ()
        return tuple(dict.fromkeys((*self.current(config).names, *newer, *initial_members)))

    def peer_list(self, config: Configuration) -> PeerList:
        """The members, and the removed ones, which are told so when they connect."""
        config = self.current(config)
        names = self.names(config)
        gone = tuple({record.name: None for record in config.removed if record.name not in names})
        known = tuple(self.of(name) for name in (*names, *gone) if self.of(name)[1])
        return PeerList(known, gone, unconfirmed=bool(self.newer))

    # -- the log ---------------------------------------------------------------------------------
    def follow(self, before: Configuration, now: Configuration) -> None:
        """A new configuration has replaced `before`."""
        before = self.current(before)
        now = self.current(now)
        for record in now.records:
            then = before.record(record.name)
            if then is None or (record.disk_id, _place(record)) != (then.disk_id, _place(then)):
                self._moved.pop(record.name, None)
                self._note(_place(record))
        if self.newer:
            self.newer = tuple(
                statement
                for statement in self.newer
                if statement.members.index > now.index and not _is_outdated(statement, before, now)
            )

    def confirm(self) -> None:
        """This node has everything that its leader knows to be committed, or leads itself. So a
        configuration that its log does not hold is not valid."""
        self.newer = ()

    # -- what members tell each other ------------------------------------------------------------
    def hello(self, settled: Configuration) -> Hello:
        """A Hello with this node's addresses, also if they are those in its configuration. The
        others may know later ones that are wrong: this node stated them before it was restarted, or
        a copy of it did. While there is no leader, nothing else corrects them."""
        settled = self.current(settled)
        if self.own is None:
            return Hello(settled.index)
        _name, peer, _key, client = self.own
        return Hello(settled.index, peer_address=peer, client_address=client)

    def hear_of_move(self, teller: MemberRecord, msg: Hello, config: Configuration) -> None:
        """A member states its own new address. For a node that is known only from another member,
        the address in that member's word counts."""
        if (msg.peer_address or msg.client_address) and self._who_answers_for(
            teller, config
        ) is teller:
            before = self._moved.get(teller.name)
            member = _over(
                before, MemberAddress(teller.name, msg.peer_address, b"", msg.client_address)
            )
            self.changes += member != before
            self._moved[teller.name] = member

    def hear(self, teller: MemberRecord, msg: Hello, history: ConfigurationHistory) -> None:
        """A member answers a Hello with the members of a later configuration than ours."""
        teller = self._who_answers_for(teller, history.latest)
        before = next((w for w in self.newer if w.teller.name == teller.name), None)
        is_news = msg.index > self.current(history.committed).index
        if not is_news or self.current(history.latest).has_removed(teller.disk_id):
            return
        if before is not None and msg.index < before.members.index:
            return
        records = tuple(
            MemberRecord(name, disk, peer_address=peer, client_address=client, key=key)
            for disk, (name, peer, key, client) in msg.members[:MAX_MEMBERS]
            if is_valid_name(name)
            and is_valid_address(peer)
            and (not client or is_valid_address(client))
        )
        statement = Statement(
            teller, Configuration(records, formed_index=msg.index, index=msg.index)
        )
        if self.newer[:1] != (statement,):
            self.newer = (statement, *[w for w in self.newer if w is not before])

    def _who_answers_for(self, teller: MemberRecord, config: Configuration) -> MemberRecord:
        """The member whose word this is. A member by our log speaks for itself. For a node that
        another member introduced, it is that other member, so that both are forgotten together."""
        name = teller.name
        disk = teller.disk_id
        if self.current(config).is_member(name, disk) and self.has_key(name, teller.key, config):
            return teller
        return next((w.teller for w in self.newer if w.members.is_member(name, disk)), teller)

    def introduce(self, settled: Configuration) -> Hello:
        """The answer to a member that knows only an older configuration."""
        members = []
        for record in settled.records:
            name, peer, key, client = self.known(record.name)
            if record.disk_id:
                members.append(
                    DiskMember(record.disk_id, MemberAddress(name, peer, record.key or key, client))
                )
        return Hello(settled.index, tuple(members))


def _is_outdated(statement: Statement, before: Configuration, now: Configuration) -> bool:
    """Whether the member whose word this is was removed, or has another key or disk now."""
    teller = statement.teller
    then = before.record(teller.name)
    record = now.record(teller.name)
    if then is None or record is None:
        return then is not None or now.has_removed(teller.disk_id)
    may_be = (
        (then.disk_id, then.key),
        (teller.disk_id, teller.key),
    )  # its new key may be new here too
    return (record.disk_id, record.key) not in may_be


def _place(record: MemberRecord) -> MemberAddress:
    return MemberAddress(record.name, record.peer_address, record.key, record.client_address)


def _over(known: MemberAddress | None, member: MemberAddress) -> MemberAddress:
    """`member` over `known`: an empty value keeps the known one."""
    if known is None:
        return member
    name, peer, key, client = member
    return MemberAddress(name, peer or known[1], key or known[2], client or known[3])

"""The addresses and keys of the members, including members that the local log does not list yet.

Addresses have four sources:

1. The local settings (options and saved addresses), at startup. They override the existing log,
   because every address may have changed since it was written.
2. Configuration changes in the log. A changed record overrides everything that was known before.
3. A member's own announcement of a new address. It holds until the member's record changes.
4. Introductions: what one member reports about the other members.

Keys are the public keys that authenticate peer connections. A member may use the key in its record,
or a newer one from this node's certificate files. Members therefore stay connected in whichever
order they switch keys. A key counts only while this node trusts the CA that has certified it.

Introductions are needed because a node that was offline does not know who has joined since, and one
of those members may be the leader by now. The new member cannot vouch for itself, because anyone
with a node certificate could do that. So a node without a leader sends Hello to all members that it
knows, with the index of its last committed configuration. A member with a newer configuration
responds with that member list. Messages from the listed nodes are then accepted until the local log
has caught up. Only the log ever decides who votes.

An introduction may be forged by an attacker who has stolen a member's key. Removing that member
must then undo everything that it has reported. So each member's introduction is kept separately,
and is neither saved nor passed on. A node is accepted if any introduction lists it, so a forged
list cannot lock out a real member. If addresses conflict, the latest introduction wins. Members
repeat theirs about once per second.

A node that has just joined replays old configurations, with keys that have since been removed.
It therefore uses the configuration that it received when joining, until its log has got that far.
"""

from typing import NamedTuple

from dkv._ids import is_valid_address, is_valid_name
from dkv._limits import MAX_MEMBERS
from dkv_actors.core.cluster.key_rotation import CertificateChecks, is_key_superseded
from dkv_actors.core.kv.access import NO_RULES, Access
from dkv_actors.core.messages.messages import (
    Hello,
    IntroducedMember,
    MemberAddress,
    MemberCertificate,
    PeerList,
)
from dkv_actors.core.messages.payloads import Caller
from dkv_actors.core.raft.configuration import Configuration, ConfigurationHistory, MemberRecord

_KEY_BYTES = 32


class Introduction(NamedTuple):
    """A member list that another node has reported.

    Attributes:
        introducer: The member that vouches for the list.
        config: The reported members.
    """

    introducer: MemberRecord
    config: Configuration


class AddressBook:
    """Resolves member names to addresses and keys.

    Attributes:
        checks: Reads the members' certificates.
        certificates: The node certificates in this node's files. Empty without security.
        own_address: This node's addresses according to its settings, if they list it.
        access: The access rules. Only their certificate revocations are kept up to date.
        introductions: At most one introduction per member, the most recent first.
        version: Increases whenever an address or key changes, other than by an introduction.
    """

    def __init__(
        self,
        name: str,
        disk_id: int,
        config: Configuration,
        peer_list: PeerList,
        certificates: tuple[MemberCertificate, ...],
        checks: CertificateChecks,
        join_config: Configuration | None = None,
    ) -> None:
        """Create the address book of a starting node.

        Args:
            name: This node's name.
            disk_id: The id of this node's data directory.
            config: The latest configuration in the log.
            peer_list: The addresses from this node's settings.
            certificates: The node certificates in this node's files, current ones first.
            checks: Reads the members' certificates.
            join_config: The configuration that the leader returned when this node joined, if any.
        """
        self.checks = checks
        self.certificates = certificates
        self.own_address = next(
            (member for member in peer_list.members if member.name == name), None
        )
        self.access: Access = NO_RULES
        self.introductions: tuple[Introduction, ...] = ()
        self.version = 0
        self._name = name
        self._disk_id = disk_id
        self._join_config = join_config
        self._configured_addresses: dict[str, MemberAddress] = {}
        self._announced_addresses: dict[str, MemberAddress] = {}

        effective_config = self.effective_config(config)
        for record in (*effective_config.removed, *effective_config.records):
            self._store(_to_address(record))
        for address in peer_list.members:
            self._store(address)

    # -- Queries ---------------------------------------------------------------------------------
    def effective_config(self, config: Configuration) -> Configuration:
        """Return `config`, or the configuration received when joining if that is newer."""
        if self._join_config is not None and config.index < self._join_config.index:
            return self._join_config
        return config

    def is_replaying(self, config: Configuration) -> bool:
        """Return whether `config` is from before this node joined."""
        return self.effective_config(config) is not config

    def is_bootstrapping(self, config: Configuration) -> bool:
        """Return whether no configuration lists this node's disk id yet.

        Until then, the members are the nodes in the settings, with any disk id. This does not
        apply to a removed member: it knows the other members' disk ids, and it may still be the
        leader until its removal is committed.
        """
        config = self.effective_config(config)
        is_listed = config.is_member(self._name, self._disk_id) or config.has_removed(self._disk_id)
        return not (config.has_initial_config and is_listed)

    def lookup_trusted(self, name: str) -> MemberAddress:
        """Return a member's addresses, ignoring introductions. Unknown fields are empty."""
        address = self._configured_addresses.get(name, MemberAddress(name, "", ""))
        return self._with_announcement(address)

    def lookup(self, name: str) -> MemberAddress:
        """Return the addresses to connect to, including introductions."""
        for introduction in self.introductions:
            record = introduction.config.record(name)
            if record is not None:
                address = _merge(self._configured_addresses.get(name), _to_address(record))
                return self._with_announcement(address)
        return self.lookup_trusted(name)

    def lookup_initial_member(self, name: str) -> MemberRecord:
        """Return a member's record for the cluster's first configuration, without a disk id."""
        address = self.lookup_trusted(name)
        current = self.certificate(name)
        return MemberRecord(
            name,
            peer_address=address.peer_address,
            client_address=address.client_address,
            key=current.key,
            certificate=current.certificate,
        )

    def _with_announcement(self, address: MemberAddress) -> MemberAddress:
        announcement = self._announced_addresses.get(address.name)
        return address if announcement is None else _merge(address, announcement)

    def certificate(self, name: str) -> MemberCertificate:
        """Return a member's current certificate in this node's files, or one with empty fields."""
        matches = (certificate for certificate in self.certificates if certificate.name == name)
        return next(matches, MemberCertificate(name, b"", b""))

    def is_revoked(self, name: str, key: bytes, certificate: bytes) -> bool:
        """Return whether a node's key or certificate is revoked. Always False without security."""
        caller = Caller(name, serial=self.checks.read_serial(certificate), key=key)
        return bool(key) and self.access.is_revoked(caller)

    def is_trusted_key(self, name: str, key: bytes, config: Configuration) -> bool:
        """Return whether the log or the files list this key, and not just an introduction."""
        return key in self._trusted_keys(name, config)

    def keys(self, name: str, config: Configuration) -> tuple[bytes, ...]:
        """Return the keys that a member may use, including introduced ones."""
        records = (introduction.config.record(name) for introduction in self.introductions)
        introduced = [
            record.key
            for record in records
            if record and not self._has_retired_issuer(record.key, config)
        ]
        return tuple(dict.fromkeys((*self._trusted_keys(name, config), *introduced)))

    def _trusted_keys(self, name: str, config: Configuration) -> list[bytes]:
        """Return the key in a member's record, followed by the usable keys in this node's files.

        A recorded key counts even if it is revoked. Otherwise, revoking the keys of a majority
        would destroy the quorum that is needed to undo the revocation.
        """
        if not self.certificates:
            return [b""]  # Without security, this is the key of every connection.
        keys = [
            certificate.key
            for certificate in self.certificates
            if certificate.name == name and self._is_usable(certificate, config)
        ]
        record = self.effective_config(config).record(name)
        if record and record.key and self.checks.is_trusted(record.certificate):
            keys.insert(0, record.key)
        return keys

    def _is_usable(self, file: MemberCertificate, config: Configuration) -> bool:
        """Return False for the leftover file of a removed, superseded or revoked key."""
        effective_config = self.effective_config(config)
        claim = MemberRecord(file.name, key=file.key, certificate=file.certificate)
        if file.key in effective_config.retired_keys:
            return False
        if is_key_superseded(effective_config, claim, self.checks.read_serial):
            return False
        # A restored cluster must bootstrap even if its backup revokes a member.
        return self.is_bootstrapping(config) or not self.is_revoked(*file)

    def _has_retired_issuer(self, key: bytes, config: Configuration) -> bool:
        config = self.effective_config(config)
        return any(
            record.key == key and not self.checks.is_trusted(record.certificate)
            for record in (*config.records, *config.removed)
        )

    def _connection_keys(self, name: str, config: Configuration) -> tuple[bytes, ...]:
        """Return a node's `keys`, and the key with which it was removed, unless it has rejoined."""
        keys = self.keys(name, config)
        removed = [record for record in config.removed if record.name == name]
        is_removed = removed and not config.get_disk_id(name)
        if is_removed and self.checks.is_trusted(removed[-1].certificate):
            keys = (*keys, removed[-1].key)
        return tuple(dict.fromkeys(filter(None, keys)))

    def names(self, config: Configuration) -> tuple[str, ...]:
        """Return the names of all nodes that may be members, without duplicates."""
        names = list(self.effective_config(config).names)
        for introduction in self.introductions:
            names.extend(introduction.config.names)
        if self.is_bootstrapping(config):
            names.extend(self._configured_addresses)
        return tuple(dict.fromkeys(names))

    def peer_list(self, config: Configuration) -> PeerList:
        """Return the nodes that may connect. Removed members may, to learn of their removal."""
        config = self.effective_config(config)
        names = self.names(config)
        removed_names = tuple(
            dict.fromkeys(record.name for record in config.removed if record.name not in names)
        )
        addresses = [self.lookup(name) for name in (*names, *removed_names)]
        return PeerList(
            members=tuple(address for address in addresses if address.peer_address),
            removed=removed_names,
            unconfirmed=bool(self.introductions),
            keys={name: self._connection_keys(name, config) for name in (*names, *removed_names)},
        )

    # -- Updates from the settings and the log ---------------------------------------------------
    def load_certificates(self, certificates: tuple[MemberCertificate, ...]) -> None:
        """Take the certificates from reloaded files. The trusted CAs may have changed with them."""
        self.certificates = certificates
        self.introductions = ()  # They may come from a key that is no longer trusted.
        self.version += 1

    def update_revocations(self, access: Access) -> None:
        """Take the certificate revocations from new access rules."""
        self.access = access
        self.version += 1

    def apply_config_change(self, old_config: Configuration, new_config: Configuration) -> None:
        """Take the records that have changed, and drop the introductions that are obsolete."""
        old_config = self.effective_config(old_config)
        new_config = self.effective_config(new_config)
        for record in new_config.records:
            old_record = old_config.record(record.name)
            if (
                old_record is None
                or record.disk_id != old_record.disk_id
                or record.key != old_record.key
                or _to_address(record) != _to_address(old_record)
            ):
                self._announced_addresses.pop(record.name, None)
                self._store(_to_address(record))
        self.introductions = tuple(
            introduction
            for introduction in self.introductions
            if introduction.config.index > new_config.index
            and not _was_removed_or_replaced(introduction.introducer, old_config, new_config)
        )

    def clear_introductions(self) -> None:
        """Drop all introductions, because the log has caught up and lists every real member."""
        self.introductions = ()

    def _store(self, address: MemberAddress, *, is_announcement: bool = False) -> None:
        addresses = self._announced_addresses if is_announcement else self._configured_addresses
        old_address = addresses.get(address.name)
        addresses[address.name] = _merge(old_address, address)
        if addresses[address.name] != old_address:
            self.version += 1

    # -- Hello messages --------------------------------------------------------------------------
    def make_hello(self, committed_config: Configuration) -> Hello:
        """Return a Hello that announces this node's addresses and its configuration index.

        The addresses are included even if the configuration has the same ones. Suppose that this
        node announced another address, and was then restarted at its original one. The other
        members still use the announced address. Without a leader the log cannot change, so only a
        new announcement can correct them.
        """
        index = self.effective_config(committed_config).index
        if self.own_address is None:
            return Hello(index)
        return Hello(
            index,
            peer_address=self.own_address.peer_address,
            client_address=self.own_address.client_address,
        )

    def make_introduction(self, committed_config: Configuration) -> Hello:
        """Return a Hello with the member list, for a node that has an older configuration."""
        members = []
        for record in committed_config.records:
            keys = self._trusted_keys(record.name, committed_config)
            if record.disk_id and keys:
                address = self.lookup_trusted(record.name)
                members.append(IntroducedMember(record.disk_id, address, keys[0]))
        return Hello(index=committed_config.index, members=tuple(members))

    def handle_announcement(self, sender: MemberRecord, msg: Hello, config: Configuration) -> None:
        """Record the sender's own addresses, unless it is known only from an introduction."""
        has_address = msg.peer_address or msg.client_address
        if has_address and self._find_introducer(sender, config) is None:
            address = MemberAddress(sender.name, msg.peer_address, msg.client_address)
            self._store(address, is_announcement=True)

    def handle_introduction(
        self, sender: MemberRecord, msg: Hello, history: ConfigurationHistory
    ) -> None:
        """Record a reported member list, if it is newer than the committed configuration."""
        # If the sender was itself introduced, its list is attributed to the original introducer,
        # so that removing that member invalidates the whole chain.
        introducer = self._find_introducer(sender, history.latest) or sender
        if msg.index <= self.effective_config(history.committed).index:
            return
        if self.effective_config(history.latest).has_removed(introducer.disk_id):
            return
        other_introductions = []
        for introduction in self.introductions:
            if introduction.introducer.name != introducer.name:
                other_introductions.append(introduction)
            elif msg.index < introduction.config.index:
                return  # The same member has already reported a newer list.
        new_introduction = Introduction(introducer, _to_configuration(msg))
        # `PeerFilter`, which authenticates incoming frames, drops its cache whenever this tuple is
        # replaced. So keep the tuple if the introduction is a mere repetition.
        if not self.introductions or self.introductions[0] != new_introduction:
            self.introductions = (new_introduction, *other_introductions)

    def _find_introducer(self, node: MemberRecord, config: Configuration) -> MemberRecord | None:
        """Return the member that vouches for a node, or None if the node is known directly."""
        is_member = self.effective_config(config).is_member(node.name, node.disk_id)
        if is_member and self.is_trusted_key(node.name, node.key, config):
            return None
        for introduction in self.introductions:
            if introduction.config.is_member(node.name, node.disk_id):
                return introduction.introducer
        return None


def _was_removed_or_replaced(
    member: MemberRecord, old_config: Configuration, new_config: Configuration
) -> bool:
    """Return whether a configuration change removes a member, or replaces its key or disk."""
    old_record = old_config.record(member.name)
    new_record = new_config.record(member.name)
    if old_record is None:
        return new_config.has_removed(member.disk_id)
    if new_record is None:
        return True
    # `member` has the disk id and key with which the member contacted this node. If the new record
    # has the same ones, the local log is only catching up with an earlier replacement.
    return not any(
        new_record.disk_id == record.disk_id and new_record.key == record.key
        for record in (old_record, member)
    )


def _to_configuration(msg: Hello) -> Configuration:
    """Convert a reported member list to a configuration, skipping invalid members."""
    records = tuple(
        MemberRecord(
            address.name,
            disk_id,
            peer_address=address.peer_address,
            client_address=address.client_address,
            key=key,
        )
        for disk_id, address, key in msg.members[:MAX_MEMBERS]
        if is_valid_name(address.name)
        and len(key) in (0, _KEY_BYTES)
        and is_valid_address(address.peer_address)
        and (not address.client_address or is_valid_address(address.client_address))
    )
    return Configuration(records, initial_config_index=msg.index, index=msg.index)


def _to_address(record: MemberRecord) -> MemberAddress:
    return MemberAddress(record.name, record.peer_address, record.client_address)


def _merge(old: MemberAddress | None, new: MemberAddress) -> MemberAddress:
    """Return `new`, with its empty fields filled in from `old`."""
    if old is None:
        return new
    return MemberAddress(
        name=new.name,
        peer_address=new.peer_address or old.peer_address,
        client_address=new.client_address or old.client_address,
    )

"""Whether the sender of a letter is a member, by its name, key and disk.

The configuration in force counts, the last committed one, and newer ones that members have told
this node about. A member must match in all three. The key alone is not enough: after `member
replace n2 n2`, a copy of the old n2's key may be as good as the new one's. The disk alone is not
enough: it is only a number that the sender states. And a node that is no member may know everything
that members know, because it may have been one.
"""

from enum import Enum, auto

from dkv.cluster.address_book import AddressBook
from dkv.ids import UNKNOWN
from dkv.messages.messages import Envelope
from dkv.raft.core import Raft


class SenderStatus(Enum):
    MEMBER = auto()
    REMOVED = auto()  # its disk was a member's
    INVITED = auto()  # the member with this name has no disk yet
    OTHER_DISK = auto()  # a member's name and key, but not its disk
    STRANGER = auto()  # no member of this name has this key


class MemberRegister:
    """`former`: keys that removed members had and no member has now, each with its last owner."""

    def __init__(self, raft: Raft, book: AddressBook) -> None:
        self._raft = raft
        self._book = book
        self.renew()

    def is_old(self) -> bool:
        """Whether a configuration has changed since `renew`. (Called for every frame.)"""
        raft = self._raft
        return (
            raft.config is not self._config
            or raft.config_history.committed is not self._settled
            or self._book.newer is not self._newer
            or self._book.access is not self._access
        )

    def renew(self) -> None:
        """Read the configurations again."""
        raft = self._raft
        config = raft.config
        settled = raft.config_history.committed
        newer = self._book.newer
        self._config = config
        self._settled = settled
        self._newer = newer
        config = self._book.current(config)
        settled = self._book.current(settled)
        self._known = [c for c in (config, settled) if c.is_formed]
        self._known += [w.members for w in newer if w.members.index > settled.index]
        present = {record.key for c in self._known for record in c.records}
        self._present = present
        self._access = self._book.access
        self.former = {k: owner for k, owner in settled.spent_keys.items() if k not in present}

    def of(self, key: bytes, envelope: Envelope) -> SenderStatus:
        """The status of a sender with this connection key and envelope."""
        raft = self._raft
        name = envelope.name
        known_key = self._book.key_of(name)
        if self._book.current(raft.config_history.committed).has_removed(envelope.disk_id):
            return SenderStatus.REMOVED
        if self._is_revoked(name, key):
            return SenderStatus.STRANGER
        found = [config.record(name) for config in self._known]
        disks = {record.disk_id for record in found if record and key in (record.key, known_key)}
        if envelope.disk_id in disks:
            return SenderStatus.MEMBER
        if self._book.is_new(raft.config):  # it knows no disks yet
            is_known = name in self._book.names(raft.config) and key == known_key
            return SenderStatus.MEMBER if is_known else SenderStatus.STRANGER
        if not disks:
            return SenderStatus.STRANGER
        if not self._book.has_key(name, key, raft.config):
            return SenderStatus.STRANGER  # only another member names this key, with another disk
        return SenderStatus.INVITED if disks == {UNKNOWN} else SenderStatus.OTHER_DISK

    def _is_revoked(self, name: str, key: bytes) -> bool:
        """Return whether this key is revoked and belongs to no member.

        A member counts until it is removed. Otherwise a revocation could take the quorum away, and
        nothing could be committed to undo it, not even in a cluster restored from a backup.
        """
        if key in self._present or self._book.is_new(self._raft.config):
            return False
        return self._book.is_revoked(name, key, self._book.certificate(name))

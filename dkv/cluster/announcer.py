"""How a node tells the others where it is: by Hello, and by asking the leader to note a move."""

from dkv.cluster.address_book import AddressBook
from dkv.cluster.admin import Admin
from dkv.cluster.admin_requests import AdminRequest, pack_request
from dkv.messages.address import Peer
from dkv.messages.messages import AdminCall, MemberAddress
from dkv.raft.configuration import MemberRecord
from dkv.raft.core import Raft


class Announcer:
    def __init__(self, raft: Raft, book: AddressBook, admin: Admin) -> None:
        self._raft = raft
        self._book = book
        self._admin = admin
        self._next_us = 0  # when to check again whether the leader knows this node's address

    def say_hello(self) -> None:
        """Send a Hello to every node that this one knows. A removed node, or one that does not know
        the present leader, learns it from the answer."""
        raft = self._raft
        is_replaying = self._book.is_replaying(raft.config)
        for name in self._book.names(raft.config):
            if name != raft.name:
                # An old configuration may name an earlier disk, whose successor would not reply.
                peer = Peer(name, 0, 0) if is_replaying else raft.peer(name)
                raft.send(peer, self._book.hello(raft.config_history.committed))

    def announce_move(self) -> None:
        """Tell the leader this node's new address or key, if the configuration has another one."""
        raft = self._raft
        own = self._book.own
        if raft.now.us < self._next_us:
            return
        is_first = not self._next_us
        self._next_us = raft.now.us + raft.timing.election_us_max
        leader = raft.role.leader
        record = raft.config.record(raft.name)
        if is_first or leader is None or record is None or record.disk_id != raft.disk_id:
            return  # at first, wait: the log may be about to bring the new address
        if own is None or not self._has_moved(own, record):
            return
        name, peer, key, client = own
        raft.counters.add("announcements")
        fields = {
            "name": name,
            "disk": raft.disk_id,
            "peer_address": peer,
            "client_address": client,
        }
        fields["level"] = raft.settings.release.level
        request = AdminRequest("join", fields, name, key, self._book.certificate(name))
        msg = AdminCall(0, 1_000, 2**62, pack_request(request))  # no round is later: never late
        if leader == raft.me:
            self._admin.ask(raft.me, msg)
        else:
            raft.send(leader, msg)

    def _has_moved(self, own: MemberAddress, record: MemberRecord) -> bool:
        """Whether this node's settings name another address or key than its record, or a newer
        certificate."""
        book = self._book
        if book.serial_of(book.certificate(record.name)) > book.serial_of(record.certificate):
            return True
        known = (record.peer_address, record.key, record.client_address)
        return any(new not in ("", b"", old) for new, old in zip(own[1:], known, strict=True))

"""Tells the other members this node's current addresses and key."""

from contextlib import suppress

from msgspec import DecodeError
from msgspec.msgpack import decode
from msgspec.structs import asdict

from dkv._errors import Code
from dkv._ids import UNKNOWN
from dkv._limits import MS
from dkv._protocol import ops
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.cluster.admin import INTERNAL_BATCH_ID, Admin
from dkv_actors.core.cluster.admin_requests import AdminRequest, pack_request
from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.messages import AdminCall, LogLine, MemberAddress
from dkv_actors.core.raft.configuration import MemberRecord
from dkv_actors.core.raft.core import Raft

# The leader rejects a forwarded request that is older than its TTL. To show its age, a request
# carries the number (round) of the last heartbeat that its sender has received. A request with a
# round in the far future therefore never expires.
_FAR_FUTURE_ROUND = 2**62


class Announcer:
    """Announces this node directly while there is no leader, and through the log otherwise."""

    def __init__(self, raft: Raft, address_book: AddressBook, admin: Admin) -> None:
        self._raft = raft
        self._address_book = address_book
        self._admin = admin
        self._next_check_us = 0
        # This is set while the member record is outdated.
        self._log_backoff: BackoffTimer | None = None
        self._has_warned = False

    def broadcast_hello(self) -> None:
        """Introduce this node to every known node with a Hello message.

        The responses reveal whether this node was removed or has missed a membership change.
        """
        raft = self._raft
        hello = self._address_book.make_hello(raft.config_history.committed)
        # A node that has just joined is still replaying configurations from before it joined.
        is_replaying = self._address_book.is_replaying(raft.config)
        for name in self._address_book.names(raft.config):
            if name != raft.name:
                # An old configuration may list the id of a data directory that has since been
                # replaced. The member would drop a message that is addressed to that id.
                peer = Peer(name, UNKNOWN, UNKNOWN) if is_replaying else raft.peer_in_any_run(name)
                raft.send(peer, hello)

    def maybe_update_own_record(self) -> None:
        """Ask the leader to update this node's member record if it differs from the settings."""
        raft = self._raft
        if raft.now.us < self._next_check_us:
            return
        is_first_check = self._next_check_us == 0
        self._next_check_us = raft.now.us + raft.timing.election_us_max
        if is_first_check:
            return  # The log may still be catching up, and a later entry may update the record.

        record = raft.config.record(raft.name)
        if raft.role.leader is None or record is None or record.disk_id != raft.disk_id:
            return
        address = self._address_book.own_address
        if address is not None and self._is_outdated(record, address):
            self._request_update(raft.role.leader, address)
            self._warn_if_due()
            return
        self._log_backoff = None
        self._admin.internal_response = None
        if self._has_warned:
            self._has_warned = False
            self._log("info", "the member list now has this node's addresses and certificate")

    def _warn_if_due(self) -> None:
        now_us = self._raft.now.us
        self._log_backoff = self._log_backoff or BackoffTimer(now_us)
        if not self._log_backoff.is_due(now_us):
            return
        cause = "the leader has not confirmed the change; see `dkvctl member list`"
        response = self._admin.internal_response
        if response is not None and response.code != Code.OK:
            with suppress(DecodeError, UnicodeDecodeError):
                cause = decode(response.result, type=str)
        self._has_warned = True
        action = "update this node's addresses or certificate in the member list"
        self._log("warning", f"cannot {action}, retrying: {cause}")

    def _log(self, severity: str, message: str) -> None:
        line = LogLine(severity=severity, reason="member_update", message=message)
        self._raft.send(Local.EVENT_LOOP, line)

    def _is_outdated(self, record: MemberRecord, address: MemberAddress) -> bool:
        """Return whether the settings have a different address or key, or a newer certificate."""
        read_serial = self._address_book.checks.read_serial
        current = self._address_book.certificate(record.name)
        return (
            read_serial(current.certificate) > read_serial(record.certificate)
            or address.peer_address not in ("", record.peer_address)
            or address.client_address not in ("", record.client_address)
            or current.key not in (b"", record.key)
        )

    def _request_update(self, leader: Peer, address: MemberAddress) -> None:
        """Send a join request, which updates the record of a node that is already a member."""
        raft = self._raft
        raft.counters.add("announcements")
        current = self._address_book.certificate(raft.name)
        op = ops.Join(
            name=raft.name,
            disk_id=raft.disk_id,
            peer_address=address.peer_address,
            client_address=address.client_address,
            feature_level=raft.settings.release.level,
        )
        request = AdminRequest(
            op=op.kind.name,
            fields=asdict(op),
            principal=raft.name,
            key=current.key,
            certificate=current.certificate,
        )
        msg = AdminCall(
            batch=INTERNAL_BATCH_ID,  # No client waits for the response.
            ttl_ms=raft.timing.election_us_max // MS,  # Until the next attempt.
            round=_FAR_FUTURE_ROUND,
            request=pack_request(request),
        )
        if leader == raft.me:
            self._admin.handle_call(raft.me, msg)
        else:
            raft.send(leader, msg)

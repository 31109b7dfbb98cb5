"""Requests about the cluster: list, add, join, update, promote, replace, remove, transfer.

The leader answers them; other nodes forward them. `dkv.raft.membership_rules` decides whether a
change may be made now.
"""

from typing import Any, NamedTuple

from msgspec.structs import replace

from dkv.cluster import bootstrap_guard
from dkv.cluster.address_book import AddressBook
from dkv.cluster.admin_requests import AdminRequest, read_request
from dkv.cluster.key_rotation import was_replaced
from dkv.cluster.member_list import list_members
from dkv.cluster.state_hashes import HashComparison
from dkv.errors import Code
from dkv.limits import MS
from dkv.messages.address import GATEWAY, Peer
from dkv.messages.messages import AdminCall, AdminResponse
from dkv.packing import pack
from dkv.raft import member_edits, member_health, membership_rules, transfer
from dkv.raft.configuration import MemberRecord, pack_configuration
from dkv.raft.core import Raft
from dkv.raft.member_edits import Change, MembershipError
from dkv.raft.roles import Leader


class _Waiting(NamedTuple):
    """A request that `lead` has accepted in `term`. `entry` is its index; 0 for a transfer."""

    peer: Peer
    batch: int
    lead: Leader
    term: int
    entry: int
    op: str


class Admin:
    """A change and a transfer each exclude any other. So at most one request is `waiting`, if the
    owner calls `answer_waiting` after every letter and after the chores."""

    def __init__(self, raft: Raft, book: AddressBook, hashes: HashComparison) -> None:
        self._raft = raft
        self._book = book
        self._hashes = hashes
        self.waiting: _Waiting | None = None

    def ask(self, peer: Peer, msg: AdminCall) -> None:
        """Forward or answer a request: at once, or when what it asks for is done."""
        raft = self._raft
        role = self._raft.role
        batch = msg.batch
        if isinstance(role, Leader):
            try:
                self._execute(role, peer, msg)
            except MembershipError as refusal:
                self._answer(peer, batch, refusal.code, refusal.message)
        elif peer != raft.me:
            self._answer(peer, batch, Code.NOT_LEADER, "this node is not the leader any more")
        elif role.leader is None:
            self._answer(peer, batch, Code.NO_LEADER, "no leader is known here")
        else:
            raft.send(role.leader, replace(msg, round=role.round))

    def answer_waiting(self) -> None:
        """Answer the waiting request, if it is done or has failed."""
        if self.waiting is None:
            return
        raft, (peer, batch, lead, term, entry, op) = self._raft, self.waiting
        if raft.role is not lead:
            if entry:  # the next leader may still commit it, or not
                message = "the leader changed before it was committed"
                self._answer(peer, batch, Code.TIMEOUT, message, "unknown")
            elif lead.transferee_told and raft.term > term:
                self._answer(peer, batch, Code.OK, {"leader": lead.transferee}, "yes")
            else:
                message = "the chosen voter did not take over"
                self._answer(peer, batch, Code.SUCCESSOR_UNFIT, message)
        elif 0 < entry <= raft.commit_index:
            self._list(lead, peer, batch, op)
        elif not entry and not lead.transferee:
            message = f"the chosen voter did not take over in time; {raft.name} still leads"
            self._answer(peer, batch, Code.SUCCESSOR_UNFIT, message)
        else:
            return
        self.waiting = None

    def _answer(self, peer: Peer, batch: int, code: Code, what: Any, applied: str = "no") -> None:
        answer = AdminResponse(batch, code, pack(what), applied)
        if peer == self._raft.me:
            self.return_answer(answer)
        else:
            self._raft.send(peer, answer)

    def return_answer(self, answer: AdminResponse) -> None:
        """Pass an answer to this node's gateway. Batch 0 is this node's own announcement."""
        if answer.batch:
            self._raft.send(GATEWAY, answer)

    def _list(self, lead: Leader, peer: Peer, batch: int, op: str) -> None:
        members = list_members(self._raft, lead, self._book, self._hashes.differing)
        if op == "join":  # the new node needs the members' keys, and those of removed members
            members["configuration"] = pack_configuration(self._raft.config_history.committed)
        self._answer(peer, batch, Code.OK, members, "yes")

    # -- the leader; these methods raise `MembershipError` --------------------------------------------
    def _execute(self, lead: Leader, peer: Peer, msg: AdminCall) -> None:
        raft = self._raft
        batch = msg.batch
        if peer != raft.me and lead.age_us(raft.now.us, msg.round) > msg.ttl_ms * MS:
            raft.counters.add("questions_expired")
            raise MembershipError(Code.TIMEOUT, "the request reached the leader after its deadline")
        request = read_request(msg.request)
        if request is None:
            raft.counters.add("questions_garbled")
            raise MembershipError(Code.BAD_REQUEST, "the request cannot be read")
        if request.op == "member_list":
            if raft.commit_index < lead.first:
                message = "this leader is new and does not know yet which members are committed"
                raise MembershipError(Code.NOT_LEADER, message)
            self._list(lead, peer, batch, request.op)
        elif request.op == "leader_transfer":
            membership_rules.check_time(raft, lead)
            if request.fields["name"] == raft.name:
                self._answer(peer, batch, Code.OK, {"leader": raft.name}, "yes")
            else:
                transfer.begin(raft, lead, self._transferee(lead, request.fields["name"]))
                self.waiting = _Waiting(peer, batch, lead, raft.term, 0, request.op)
        elif (change := self._change(lead, request)) is None:
            membership_rules.check_time(raft, lead)  # what is so already may not be committed yet
            self._list(lead, peer, batch, request.op)
        else:
            membership_rules.make(raft, lead, change)
            self.waiting = _Waiting(peer, batch, lead, raft.term, raft.config.index, request.op)

    def _transferee(self, lead: Leader, name: str) -> str:
        """The voter with this name, or the best one if the name is empty."""
        fit = transfer.fitting(self._raft, lead)
        if name and self._raft.config.record(name) is None:
            raise MembershipError(Code.NO_SUCH_MEMBER, f"{name} is no member")
        if name and name not in fit:
            message = f"{name} does not vote, or is not up and caught up"
            raise MembershipError(Code.SUCCESSOR_UNFIT, message)
        if not fit:
            raise MembershipError(Code.SUCCESSOR_UNFIT, "no other voter is up")
        target = name or (transfer.healthy_targets(self._raft, lead) or fit)[0]
        if problem := transfer.target_problem(self._raft, lead, target):
            raise MembershipError(Code.SUCCESSOR_UNFIT, f"{target} {problem}")
        return target

    def _change(self, lead: Leader, request: AdminRequest) -> Change | None:
        """The change that a request asks for; None if the members are so already."""
        raft = self._raft
        config = self._raft.config
        fields = request.fields
        match request.op:
            case "member_add":
                record = _record(fields)._replace(promote=not fields["learner"])
                change = member_edits.invite(config, record._replace(added_at_ms=raft.now.wall_ms))
                self._check_growth()
                return change
            case "join":
                return self._join(lead, request)
            case "member_update":
                key = request.key if fields["certificate"] else b""
                record = _record(fields)._replace(key=key, certificate=fields["certificate"])
                return member_edits.update(config, self._with_newest_certificate(record))
            case "member_replace":
                return member_edits.allow_replacement(config, fields["name"])
            case "member_promote":
                change = member_edits.promote(config, fields["name"])
                progress = lead.progress[fields["name"]]
                if not fields["force"] and not membership_rules.is_close(raft, progress):
                    message = f"{progress.name} lags by {raft.commit_index - progress.match_index:,} entries"
                    raise MembershipError(Code.NOT_CAUGHT_UP, message)
            case "member_remove":
                # Else a removal that is not committed would give `no_such_member`.
                membership_rules.check_time(raft, lead)
                change = member_edits.remove(config, fields["name"])
            case _:
                raise MembershipError(Code.UNSUPPORTED, f"this leader does not know {request.op}")
        membership_rules.check_quorum(raft, lead, change, force=fields["force"])
        return change

    def _check_growth(self) -> None:
        if refusal := bootstrap_guard.growth_refusal(self._raft):
            raise MembershipError(Code.CANNOT_GROW, refusal)

    def _join(self, lead: Leader, request: AdminRequest) -> Change | None:
        raft = self._raft
        fields = request.fields
        name = fields["name"]
        level = raft.config.feature_level
        if fields["level"] < level:
            message = (
                f"this cluster is at level {level}, and the dkv of {name} knows level "
                f"{fields['level']} only; {raft.name} runs version {raft.settings.release.version}"
            )
            raise MembershipError(Code.NEWER_NEEDED, message)
        if name != raft.name:  # the leader's options may have changed since the invitation
            self._check_growth()
        present = lead.progress.get(name)
        is_heard = name == raft.name or (
            present is not None and member_health.is_alive(raft, present)
        )
        record = _record(fields)._replace(
            disk_id=fields["disk"], key=request.key, certificate=request.certificate
        )
        return member_edits.join(
            raft.config, self._with_newest_certificate(record), is_heard=is_heard
        )

    def _with_newest_certificate(self, stated: MemberRecord) -> MemberRecord:
        """An older certificate of a member's present key changes nothing. A key that was replaced
        is refused: whoever still has it may have stolen it."""
        raft = self._raft
        serial_of = self._book.serial_of
        if self._book.is_revoked(stated.name, stated.key, stated.certificate):
            message = (
                f"this certificate of {stated.name} is revoked. Make a new key with `dkvctl certs "
                f"renew --new-key {stated.name}`"
            )
            raise MembershipError(Code.CERTIFICATE_REFUSED, message)
        if was_replaced(raft.config, stated, serial_of):
            message = (
                f"this key of {stated.name} was replaced by one with a newer certificate, and does "
                f"not count any more. Use the newest pair, or make another one: `dkvctl certs "
                f"renew --new-key {stated.name}`"
            )
            raft.counters.add("replaced_keys_refused")
            raise MembershipError(Code.CERTIFICATE_REFUSED, message)
        record = raft.config.record(stated.name)
        known = record.certificate if record is not None and record.key == stated.key else b""
        if serial_of(stated.certificate) < serial_of(known):
            return stated._replace(certificate=b"")
        return stated


def _record(fields: dict[str, Any]) -> MemberRecord:
    return MemberRecord(
        fields["name"], peer_address=fields["peer_address"], client_address=fields["client_address"]
    )

"""What a leader does for the membership: answers requests, makes changes, surveys members.

A change may be made if the previous one is committed, if an entry of the leader's own term is
committed (Ongaro, raft-dev, 10 July 2015), and if a majority of the new voters is up. The leader
also promotes learners, and raises the feature level, by itself.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dkv.cluster import admin_requests
from dkv.cluster.key_age import was_replaced
from dkv.errors import Code, ExitCode, Fault
from dkv.letters.address import Local, Peer
from dkv.letters.entries import Kind
from dkv.letters.messages import AskLeader, LeaderAnswered
from dkv.limits import MS, PROMOTE_GAP_ENTRIES
from dkv.packing import pack
from dkv.raft import changes, transfer
from dkv.raft.changes import Change, Impossible, voters
from dkv.raft.configuration import MemberRecord, pack_change
from dkv.raft.core import Asker, Raft
from dkv.raft.quorum import majority

if TYPE_CHECKING:
    from dkv.raft.leader import Leader
    from dkv.raft.progress import Progress


# -- answers -------------------------------------------------------------------------------------
def tell(raft: Raft, asker: Asker, code: Code, what: Any, applied: str = "no") -> None:
    """Send the answer to the node that asked, or to this node's gateway."""
    peer, batch = asker
    if peer is None and not batch:
        return  # this node's own announcement
    raft.post(peer or Local.GATEWAY, LeaderAnswered(batch, code, pack(what), applied))


def refuse_ask(raft: Raft, asker: Asker, code: Code) -> None:
    is_known = code is not Code.NO_LEADER
    words = "this node is not the leader any more" if is_known else "no leader is known here"
    tell(raft, asker, code, words)


# -- requests ------------------------------------------------------------------------------------
def ask(raft: Raft, lead: "Leader", asker: Asker, letter: AskLeader) -> None:
    """Answer a request: at once, or when the change that it makes is committed."""
    if asker[0] is not None and lead.age_us(raft, letter.round) > letter.ttl_ms * MS:
        raft.counters.add("questions_expired")
        tell(raft, asker, Code.TIMEOUT, "the request reached the leader after its deadline")
        return
    request = admin_requests.read_request(letter.question)
    if request is None:
        raft.counters.add("questions_garbled")
        tell(raft, asker, Code.BAD_REQUEST, "the request cannot be read")
        return
    answer = _OPS.get(request.op)
    if answer is None:
        tell(raft, asker, Code.UNSUPPORTED, f"this leader does not know {request.op}")
        return
    try:
        answer(raft, lead, asker, request)
    except Impossible as refusal:
        tell(raft, asker, refusal.code, refusal.words)


def _list(raft: Raft, lead: "Leader", asker: Asker, _request: admin_requests.AdminRequest) -> None:
    if not lead.own_term_committed(raft):
        words = "this leader is new and does not know yet which members are committed"
        raise Impossible(Code.NOT_LEADER, words)
    tell(raft, asker, Code.OK, survey(raft, lead), "yes")


def _add(raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest) -> None:
    fields = request.fields
    record = MemberRecord(
        fields["name"],
        promote=not fields["learner"],
        peer=fields["peer_address"],
        client=fields["client_address"],
        since=raft.now.wall_ms,
    )
    _make(raft, lead, asker, changes.invite(raft.config, record))


def _join(raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest) -> None:
    fields = request.fields
    came = MemberRecord(
        fields["name"],
        fields["disk"],
        peer=fields["peer_address"],
        client=fields["client_address"],
        key=request.key,
        certificate=request.certificate,
    )
    if fields["level"] < raft.config.level:
        words = (
            f"this cluster is at level {raft.config.level}, and the dkv of {came.name} knows level "
            f"{fields['level']} only; {raft.name} runs version {raft.release.version}"
        )
        raise Impossible(Code.NEWER_NEEDED, words)
    present = lead.progress.get(came.name)
    is_heard = came.name == raft.name or (present is not None and _is_alive(raft, present))
    came = _with_newest_certificate(raft, came)
    _make(raft, lead, asker, changes.join(raft.config, came, is_heard=is_heard))


def _replace(
    raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest
) -> None:
    _make(raft, lead, asker, changes.allow_replacement(raft.config, request.fields["name"]))


def _update(raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest) -> None:
    fields = request.fields
    said = MemberRecord(
        fields["name"],
        peer=fields["peer_address"],
        client=fields["client_address"],
        key=request.key if fields["certificate"] else b"",
        certificate=fields["certificate"],
    )
    said = _with_newest_certificate(raft, said)
    _make(raft, lead, asker, changes.update(raft.config, said))


def _with_newest_certificate(raft: Raft, said: MemberRecord) -> MemberRecord:
    """What is said of a member. An older certificate of its present key changes nothing. Raises
    `Impossible` if its key was replaced: whoever still has that key may have stolen it."""
    if was_replaced(raft.config, said, raft.serial_of):
        words = (
            f"this key of {said.name} was replaced by one with a newer certificate, and does not "
            f"count any more. Use the newest pair, or make another one: `dkvctl certs renew "
            f"--new-key {said.name}`"
        )
        raft.counters.add("replaced_keys_refused")
        raise Impossible(Code.CERTIFICATE_REFUSED, words)
    record = raft.config.record(said.name)
    known = record.certificate if record is not None and record.key == said.key else b""
    if raft.serial_of(said.certificate) < raft.serial_of(known):
        return said._replace(certificate=b"")
    return said


def _promote(
    raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest
) -> None:
    name, force = request.fields["name"], request.fields["force"]
    change = changes.promote(raft.config, name)
    if not force and not _is_close(raft, lead.progress[name]):
        lag = raft.commit - lead.progress[name].match
        raise Impossible(Code.NOT_CAUGHT_UP, f"{name} lags by {lag:,} entries")
    _check_quorum(raft, lead, change, force=force)
    _make(raft, lead, asker, change)


def _remove(raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest) -> None:
    _check_time(raft, lead)  # else a removal that is not committed would give `no_such_member`
    change = changes.remove(raft.config, request.fields["name"])
    _check_quorum(raft, lead, change, force=request.fields["force"])
    _make(raft, lead, asker, change)


def _transfer(
    raft: Raft, lead: "Leader", asker: Asker, request: admin_requests.AdminRequest
) -> None:
    name = request.fields["name"]
    _check_time(raft, lead)
    if name == raft.name:
        tell(raft, asker, Code.OK, {"leader": name}, "yes")
        return
    fit = transfer.fitting(raft, lead)
    if name and raft.config.record(name) is None:
        raise Impossible(Code.NO_SUCH_MEMBER, f"{name} is no member")
    if name and name not in fit:
        words = f"{name} does not vote, or is not up and caught up"
        raise Impossible(Code.SUCCESSOR_UNFIT, words)
    if not fit:
        raise Impossible(Code.SUCCESSOR_UNFIT, "no other voter is up")
    transfer.begin(raft, lead, name or fit[0])
    lead.transferee_askers.append(asker)


_OPS: dict[str, Callable[[Raft, "Leader", Asker, admin_requests.AdminRequest], None]] = {
    "member_list": _list,
    "member_add": _add,
    "member_remove": _remove,
    "member_promote": _promote,
    "member_replace": _replace,
    "member_update": _update,
    "leader_transfer": _transfer,
    "join": _join,
}


# -- when a change may be made -------------------------------------------------------------------
def _check_time(raft: Raft, lead: "Leader") -> None:
    """Raises `Impossible` unless a change may be made now."""
    config = raft.config
    if not 0 < config.opened_index <= raft.commit:
        raise Impossible(Code.FORMING, "the cluster is still forming")
    if not lead.own_term_committed(raft):
        words = "this leader is new: nothing of its own term is committed yet"
        raise Impossible(Code.CHANGE_PENDING, words)
    if config.index > raft.commit:
        words = f"the previous change, entry {config.index}, is not committed yet"
        raise Impossible(Code.CHANGE_PENDING, words)
    if lead.transferee:
        raise Impossible(Code.NOT_LEADER, f"{raft.name} transfers leadership to {lead.transferee}")


def _check_quorum(raft: Raft, lead: "Leader", change: Change, *, force: bool) -> None:
    """Raise `Impossible` unless a majority of the voters after the change is up, or it is
    forced."""
    after = voters(change.records)
    up = [n for n in after if n == raft.name or _is_alive(raft, lead.progress[n])]
    needed = majority(len(after))
    if len(up) < needed and not force:
        silent = ", ".join(sorted(set(after) - set(up)))
        raise Impossible(
            Code.QUORUM_AT_RISK,
            f"afterwards {needed} of {len(after)} voters are needed, and {silent} "
            f"{'is' if len(after) - len(up) == 1 else 'are'} silent: nothing could be written",
        )


def _make(
    raft: Raft,
    lead: "Leader",
    asker: Asker | None,
    change: Change | None,
    level: int | None = None,
) -> None:
    """Append the change. The asker is told once it is committed. `level` None: the level stays."""
    _check_time(raft, lead)
    if change is None:
        if asker:
            tell(raft, asker, Code.OK, survey(raft, lead), "yes")
        return
    raft.counters.add("member_changes")
    lead.append(raft, Kind.MEMBERS, pack_change(*change, level or raft.config.level))
    if asker:
        lead.change_askers.append(asker)


def settled(raft: Raft, lead: "Leader") -> None:
    """A configuration was committed under this leader: answer those who asked for it."""
    askers, lead.change_askers = lead.change_askers, []
    if askers:
        known = survey(raft, lead)
        for asker in askers:
            tell(raft, asker, Code.OK, known, "yes")


def abandon(raft: Raft, lead: "Leader", *, transferred: bool) -> None:
    """The leadership has ended. The next leader may still commit the changes, or not.
    `transferred`: the transferee was told to take over."""
    for asker in lead.change_askers:
        tell(raft, asker, Code.TIMEOUT, "the leader changed before it was committed", "unknown")
    for asker in lead.transferee_askers:
        if transferred:
            tell(raft, asker, Code.OK, {"leader": lead.transferee}, "yes")
        else:
            tell(raft, asker, Code.SUCCESSOR_UNFIT, "the chosen voter did not take over")


def give_up_transfer(raft: Raft, lead: "Leader") -> None:
    """Tell those who asked for the transfer that it has failed."""
    askers, lead.transferee_askers = lead.transferee_askers, []
    for asker in askers:
        words = f"the chosen voter did not take over in time; {raft.name} still leads"
        tell(raft, asker, Code.SUCCESSOR_UNFIT, words)


# -- changes without a request -------------------------------------------------------------------
def promote_who_is_close(raft: Raft, lead: "Leader") -> None:
    """Let a learner that was invited to vote do so, once its log is so close that voting with it
    costs no wait (§4.2.1)."""
    if not lead.learners or raft.config.index > raft.commit or lead.transferee:
        return
    for progress in lead.learners:
        record = raft.config.record(progress.name)
        if record is None or not record.promote or not _is_close(raft, progress):
            continue
        change = changes.promote(raft.config, record.name)
        try:
            _check_quorum(raft, lead, change, force=False)
            _make(raft, lead, None, change)
        except Impossible:
            continue
        return


def withdraw_replacements(raft: Raft, lead: "Leader") -> None:
    """Keep the disk of a replaceable voter if it acknowledges the entry that made it replaceable:
    it is not lost."""
    config = raft.config
    if not lead.replaceable or config.index > raft.commit or lead.transferee:
        return
    for progress in lead.replaceable:
        if progress.match >= config.index:
            try:
                _make(raft, lead, None, changes.withdraw_replacement(config, progress.name))
            except Impossible:
                return  # it is not the time; the next chores look again
            return


def common_level(raft: Raft, lead: "Leader") -> int:
    """Return the feature level that the software of every member knows, or 0 if a member is silent:
    it may come back with an older version."""
    level = raft.release.level
    for progress in lead.progress.values():
        if progress.name == raft.name:
            continue
        if progress.release is None or not _is_alive(raft, progress):
            return 0
        level = min(level, progress.release.level)
    return level


def raise_level(raft: Raft, lead: "Leader") -> None:
    """Raise the cluster's feature level to what all members know."""
    config = raft.config
    if config.level >= raft.release.level or config.index > raft.commit:
        return
    level = common_level(raft, lead)
    if level <= config.level:
        return
    try:
        _make(raft, lead, None, Change(config.records, config.removed), level)
    except Impossible:
        return  # it is not the time; the next chores look again


def announce(raft: Raft, leader: Peer | None, lead: "Leader | None") -> None:
    """Tell the leader this node's new address or key, if the configuration has another one."""
    is_first, raft.announce_us = not raft.announce_us, raft.now.us + raft.timing.election_us_max
    record = raft.config.record(raft.name)
    if is_first or leader is None or record is None or record.disk != raft.disk:
        return  # at first, wait: the log may be about to bring the new address
    if raft.own is None or not raft.has_moved:
        return
    name, peer, key, client = raft.own
    raft.counters.add("announcements")
    fields = {"name": name, "disk": raft.disk, "peer_address": peer, "client_address": client}
    fields["level"] = raft.release.level
    request = admin_requests.pack_request(
        admin_requests.AdminRequest("join", fields, name, key, raft.certificate)
    )
    if lead is not None:
        ask(raft, lead, (None, 0), AskLeader(0, 1_000, 0, request))
    else:
        raft.post(leader, AskLeader(0, 1_000, 2**62, request))


def end_if_removed(raft: Raft) -> None:
    """End this node if a committed configuration has removed its disk, which never counts again."""
    if raft.leaving_us:
        if raft.now.us >= raft.leaving_us:
            raise Fault(
                ExitCode.REMOVED, removed_words(raft.name, raft.config_history.settled.index)
            )
    elif raft.config_history.settled.removed and raft.config_history.settled.has_removed(raft.disk):
        raft.leaving_us = raft.now.us + 2 * raft.timing.heartbeat_us  # to send its last letters


def removed_words(name: str, index: int) -> str:
    return (
        f"{name} was removed from its cluster (entry {index}), and this node ends. Its data "
        "directory is of no use to the cluster any more: to come back, it must be invited again "
        "(dkvctl member add) and begin with an empty one"
    )


# -- the survey of members -----------------------------------------------------------------------
def _is_alive(raft: Raft, progress: "Progress") -> bool:
    return raft.now.us - progress.heard_us < raft.timing.step_down_us


def _is_close(raft: Raft, progress: "Progress") -> bool:
    lag = raft.commit - progress.match  # voters lack the entries under way too
    return progress.match > 0 and _is_alive(raft, progress) and lag <= PROMOTE_GAP_ENTRIES


def survey(raft: Raft, lead: "Leader") -> dict[str, Any]:
    """The members as the leader sees them."""
    config = raft.config
    return {
        "leader": raft.name,
        "term": raft.term,
        "index": config.index,
        "pending": config.index > raft.commit,
        "commit": raft.commit,
        "level": raft.config.level,
        "removed": sorted({record.name for record in config.removed} - set(config.names)),
        "members": [_seen(raft, lead, record) for record in config.records],
    }


def _seen(raft: Raft, lead: "Leader", record: MemberRecord) -> dict[str, Any]:
    _name, peer, _key, client = raft.address_book.known(record.name)
    known = {
        "name": record.name,
        "role": _role(raft, record),
        "promote": record.promote,
        "disk": record.disk,
        "peer_address": record.peer or peer,
        "client_address": record.client or client,
        "since": record.since,
        "differs": record.name in lead.differing,
    }
    progress = lead.progress.get(record.name)
    if record.name == raft.name or progress is None:
        here = record.name == raft.name
        rest = dict.fromkeys(("heard_ms", "match", "lag_entries", "lag_ms", "space_level"))
        own = raft.release.version if here else None
        return {**known, "alive": here, **rest, "version": own}
    lag = max(raft.commit - progress.match, 0)
    return {
        **known,
        "alive": _is_alive(raft, progress),
        "heard_ms": (raft.now.us - progress.heard_us) // MS,
        "match": progress.match,
        "lag_entries": lag,
        "lag_ms": (raft.now.us - progress.caught_up_us) // MS if lag else 0,
        "space_level": progress.space,
        "version": progress.release.version if progress.release else None,
    }


def _role(raft: Raft, record: MemberRecord) -> str:
    if record.name == raft.name:
        return "leader"
    if record.voting:
        return "voter"
    return "learner" if record.disk else "invited"

"""The leader: appends, replicates, counts acknowledgements, confirms reads.

It steps down when no majority follows it. A `Leader` object lasts for one leadership. It holds the
progress of each member, the rounds of heartbeats and the cluster's clock.

Everything that arrives in a turn is appended first and sent once, at the end of the turn: first to
the other members, then to the leader's own log, which acknowledges like any other.
"""

from collections import deque

from dkv.address import Local, Peer
from dkv.entries import Entry, Kind, entry_bytes, follow, pack_agreed, pack_batch, pack_opened
from dkv.errors import Code
from dkv.ids import UNKNOWN
from dkv.limits import (
    MS,
    NONCE_BYTES,
    UNAPPLIED_BYTES_MAX,
    UNCOMMITTED_BYTES_MAX,
    VERSION_LENGTH_MAX,
    first_within,
)
from dkv.messages import (
    Append,
    Appended,
    AskChunk,
    AskLeader,
    Chunk,
    ChunkRead,
    Commit,
    Fetch,
    Fetched,
    Heartbeat,
    HeartbeatAcked,
    Held,
    InstallSnapshot,
    LeaderHeard,
    LogLine,
    Mismatched,
    PreVote,
    PreVoted,
    Propose,
    ReadAt,
    ReadChunk,
    ReadIndex,
    Refused,
    Relay,
    RelayAsk,
    RelayRead,
    StateHashed,
)
from dkv.raft.core import Raft
from dkv.raft.housekeeping import Housekeeping
from dkv.raft.membership import configuration, leader_duties
from dkv.raft.membership.configuration import MemberRecord, pack_members
from dkv.raft.progress import Progress
from dkv.raft.quorum import majority, majority_value
from dkv.raft.reads import Asker, Reads
from dkv.raft.state_hashes import ReportedHashes, Voter
from dkv.release import Release

_ROUNDS_KEPT = 256


class Leader:
    def __init__(self, raft: Raft, votes: dict[str, int]) -> None:
        now = raft.now.us
        first = raft.tail.last.index + 1
        self.first = first  # of its own term; entries before it do not commit by counting (§5.4.2)
        self.progress: dict[str, Progress] = {}  # of every member that has a disk
        self.voters: list[Progress] = []
        self.learners: list[Progress] = []
        self.replaceable: list[Progress] = []  # voters whose disk another one may replace
        self.decides_alone = False
        self.transferee = ""  # the next leader, during a transfer; no proposals are taken meanwhile
        self.transferee_told = False
        self.transfer_until_us = 0
        self.disk_low_us = 0  # since when its own disk has been low; 0: it is not
        self.transferee_askers: list[Asker] = []
        self.change_askers: list[Asker] = []
        self.follow_configuration(raft)
        self.reads = Reads()
        self.state_hashes = ReportedHashes(first)
        self.differing: tuple[str, ...] = ()  # voters whose states differ without a majority
        self.housekeeping = Housekeeping(now)
        self.round = 0
        self._round_began: deque[tuple[int, int]] = deque(maxlen=_ROUNDS_KEPT)
        self.heartbeat_us = now
        self.followed_until_us = 0  # until then, the majority was heard recently enough
        self.commit_told = raft.commit
        self.commit_tick_us = 0
        self.awaiting: set[str] = set()  # members whose clients wait for the new commit index
        self.unwritten: list[Entry] = []
        self.uncommitted: list[tuple[int, int, str, int]] = []  # index, bytes, origin, since us
        self.uncommitted_bytes = 0
        self._clock_ms = float(raft.tick)
        self._clock_us = now
        if raft.config.is_formed:
            self.append(raft, Kind.NOOP, b"")
        else:
            self.append(raft, Kind.FORMED, pack_members(_founding_records(raft, votes)))

    @property
    def leader(self) -> str:
        return ""

    @property
    def deadline(self) -> int:
        return min(self.heartbeat_us, self.commit_tick_us or self.heartbeat_us)

    @property
    def furthest(self) -> int:
        """The highest index that a voter has acknowledged. A majority may be waiting for this
        node's own log."""
        return max(p.match for p in self.voters)

    def follow_configuration(self, raft: Raft) -> None:
        """Keep progress for exactly the members of the configuration. A member with another disk
        starts anew."""
        config, known = raft.config, self.progress
        self.progress = {}
        for name, disk in config.members:
            if config.is_formed and not disk:
                continue  # invited, but no node has joined yet
            progress = known.get(name)
            if progress is None or {progress.disk, progress.member_disk} - {UNKNOWN, disk}:
                first, holds = max(self.first, raft.tail.last.index), raft.acknowledged.of(disk)
                progress = Progress(name, first, raft.now.us, holds)
            progress.member_disk = disk
            self.progress[name] = progress
        self.voters = [self.progress[name] for name in config.voters]
        self.learners = [p for n, p in self.progress.items() if n not in config.voters]
        self.replaceable = [
            self.progress[record.name] for record in config.records if record.is_replaceable
        ]
        self.decides_alone = config.voters == (raft.name,)

    # -- the log ---------------------------------------------------------------------------------
    def tick(self, raft: Raft) -> int:
        """Cluster time in ms. It continues from the log's last tick by this node's monotonic clock.
        One turn adds at most one election timeout, so that sessions do not expire because of an
        outage."""
        passed = min(raft.now.us - self._clock_us, raft.timing.election_us_min)
        self._clock_us = raft.now.us
        self._clock_ms += max(passed, 0) / MS
        return int(self._clock_ms)

    def append(self, raft: Raft, kind: Kind, payload: bytes, origin: str = "") -> None:
        """Append an entry. It is sent and written at the end of the turn."""
        last = raft.tail.last
        row = (last.index + 1, raft.term, kind, self.tick(raft), raft.now.wall_ms, payload)
        entry = follow(last.check, row)
        before = raft.config
        raft.append(entry)
        if raft.config is not before:
            self.follow_configuration(raft)
        self.unwritten.append(entry)
        self.uncommitted.append((entry.index, entry_bytes(entry), origin, raft.now.us))
        self.uncommitted_bytes += entry_bytes(entry)

    def refusal(self, raft: Raft, grows: bool) -> Code | None:
        """Why a proposal cannot be taken now, or None. Deletes and renewals of leases are taken
        while the disk is only low, and until the state machine lags by twice the limit."""
        if not 0 < raft.config.opened_index <= raft.commit:
            return Code.FORMING
        if self.transferee:
            return Code.NOT_LEADER
        if self.uncommitted_bytes > UNCOMMITTED_BYTES_MAX:
            return Code.BUSY
        if raft.unapplied_bytes > UNAPPLIED_BYTES_MAX * (1 if grows else 2):
            return Code.BUSY
        level = self.space(raft)
        if level > 1 or (level and grows):
            return Code.DISK_LOW
        return Code.QUOTA if grows and raft.quota_reached else None

    def space(self, raft: Raft) -> int:
        """How full the cluster's disks are: the higher of the leader's own level and the level that
        a majority stays below. So one full disk of three does not stop the others."""
        levels = sorted(p.space for p in self.voters if p.name != raft.name)
        best_majority = majority(len(self.voters)) - 2  # beside the leader itself
        others = levels[best_majority] if 0 <= best_majority < len(levels) else 0
        return max(raft.space, others)

    def next_round(self, raft: Raft) -> int:
        """Begin a round of heartbeats. Returns its number."""
        self.round += 1
        self._round_began.append((self.round, raft.now.us))
        return self.round

    def age_us(self, raft: Raft, last_heard: int) -> int:
        """The minimum age of a letter whose sender had last heard the round `last_heard`. (A letter
        may have waited in a queue for long, because this node was stopped.)"""
        if last_heard >= self.round:
            return 0
        for number, began_us in self._round_began:
            if number > last_heard:
                return raft.now.us - began_us
        return 0

    def own_term_committed(self, raft: Raft) -> bool:
        return raft.commit >= self.first


def _founding_records(raft: Raft, votes: dict[str, int]) -> list[MemberRecord]:
    """The first configuration: the disks that voted, with the addresses and certificates that this
    node knows."""
    found = []
    for name, disk in votes.items():
        _name, peer, key, client = raft.address_book.known(name)
        since = raft.now.wall_ms
        record = MemberRecord(name, disk, peer=peer, client=client, key=key, since=since)
        found.append(record._replace(certificate=raft.certificates.get(name, b"")))
    return found


# -- gateways ------------------------------------------------------------------------------------
def propose(raft: Raft, lead: Leader, peer: Peer, letter: Propose | Relay) -> None:
    """Append a batch of commands as one entry. Its origin answers the clients."""
    code = lead.refusal(raft, letter.grows)
    if isinstance(letter, Relay) and lead.age_us(raft, letter.round) > letter.ttl_ms * MS:
        raft.counters.add("proposals_expired")
        code = Code.TIMEOUT
    if code is not None:
        refuse(raft, (None if peer == raft.me else peer, letter.batch), code)
        return
    payload = pack_batch(peer.name, peer.boot, letter.batch, letter.requests)
    lead.append(raft, Kind.COMMANDS, payload, peer.name)


def take_ask(raft: Raft, lead: Leader, peer: Peer, letter: AskLeader | RelayAsk) -> None:
    leader_duties.ask(raft, lead, (None if peer == raft.me else peer, letter.batch), letter)


def read(raft: Raft, lead: Leader, peer: Peer, letter: ReadIndex | RelayRead) -> None:
    lead.reads.waiting.append((None if peer == raft.me else peer, letter.batch))


def refuse(raft: Raft, asker: Asker, code: Code) -> None:
    peer, batch = asker
    raft.post(peer or Local.GATEWAY, Refused(batch, code))


# -- acknowledgements ----------------------------------------------------------------------------
def take_appended(raft: Raft, lead: Leader, peer: Peer, letter: Appended) -> None:
    """Count a member's acknowledgement."""
    progress = _progress_of(raft, lead, peer)
    if progress is None or letter.index > raft.tail.last.index:
        return
    check = raft.tail.check_at(letter.index)
    if check is not None and check != letter.check:
        # The next Append has this leader's checksum there; the member compares it and stops.
        raft.counters.add("acknowledgements_diverged")
        progress.probe_from(letter.index + 1)
        return
    progress.heard_us = raft.now.us
    sent_us = progress.sent_us(letter.index)
    if sent_us is not None:
        raft.appends.add(raft.now.us - sent_us)
    if progress.acknowledged(peer.disk, letter.index):
        _count(raft, lead)


def _progress_of(raft: Raft, lead: Leader, peer: Peer) -> Progress | None:
    """The member's progress, or None if this is not the member's disk."""
    if not raft.config.holds(peer.name, peer.disk):
        return None
    return lead.progress.get(peer.name)


def _count(raft: Raft, lead: Leader) -> None:
    """Commit the entries that a majority holds, up to one of this term (thesis §3.6.2, Figure
    8)."""
    index = majority_value([p.match for p in lead.voters])
    if index < lead.first or index <= raft.commit:
        return
    config = raft.config_history.settled
    raft.commit_to(index)
    passed = 0
    while passed < len(lead.uncommitted) and lead.uncommitted[passed][0] <= index:
        _index, size, origin, since_us = lead.uncommitted[passed]
        lead.uncommitted_bytes -= size
        raft.commits.add(raft.now.us - since_us)
        if origin not in ("", raft.name):
            lead.awaiting.add(origin)
        passed += 1
    del lead.uncommitted[:passed]
    if raft.config_history.settled is not config:
        leader_duties.settled(raft, lead)


def take_mismatch(raft: Raft, lead: Leader, peer: Peer, letter: Mismatched) -> None:
    """The member's log differs before the entries that were sent: go back by one term per round
    trip (§5.3)."""
    progress = _progress_of(raft, lead, peer)
    if progress is None:
        return
    progress.heard_us = raft.now.us
    if letter.prev_index <= progress.match or letter.prev_index >= progress.next:
        raft.counters.add("mismatches_stale")
        return
    base = raft.tail.base.index
    place = max(raft.tail.find(letter.hint_index, letter.hint_term), base)
    progress.probe_from(min(place, letter.last_index, letter.prev_index - 1) + 1)


def take_heartbeat_ack(raft: Raft, lead: Leader, peer: Peer, letter: HeartbeatAcked) -> None:
    progress = _progress_of(raft, lead, peer)
    if progress is None:
        return
    progress.heard_us = raft.now.us
    if progress.match >= raft.commit:
        progress.caught_up_us = raft.now.us
    progress.space = letter.space
    progress.release = Release(letter.level, letter.version[:VERSION_LENGTH_MAX])
    progress.round = max(progress.round, min(letter.round, lead.round))
    _confirm_reads(raft, lead)


def _confirm_reads(raft: Raft, lead: Leader) -> None:
    if raft.name in lead.progress:
        lead.progress[raft.name].round = lead.round
    confirmed = majority_value([p.round for p in lead.voters])
    for (peer, batch), index in lead.reads.confirm(confirmed):
        raft.post(peer or Local.GATEWAY, ReadAt(batch, index))


def take_state_hash(raft: Raft, lead: Leader, peer: Peer, letter: StateHashed) -> None:
    """Collect the replicas' state hashes at an index. The hash that a majority has becomes an
    entry, with which all replicas compare theirs. A repeated report is judged again, because the
    voters may have changed."""
    if not raft.config.counts(peer.name, peer.disk) or letter.index > raft.commit:
        return
    lead.state_hashes.take(letter.index, (peer.name, peer.disk), letter.state_hash)
    agreed = lead.state_hashes.to_announce(letter.index, _voting_disks(raft))
    if agreed is not None:
        lead.append(raft, Kind.AGREED, pack_agreed(letter.index, agreed))
    _tell_of_a_split(raft, lead)


def _voting_disks(raft: Raft) -> list[Voter]:
    return [(name, raft.config.disk_of(name)) for name in raft.config.voters]


def _tell_of_a_split(raft: Raft, lead: Leader) -> None:
    """Log when replicas begin or cease to differ without a majority."""
    before, lead.differing = lead.differing, lead.state_hashes.split(_voting_disks(raft))
    if lead.differing == before:
        return
    if lead.differing:
        words = (
            f"the state hashes of {', '.join(lead.differing)} differ, and no majority agrees so "
            'far: clients may get different answers from them. See "Replicas differ" in '
            "docs/operations.md"
        )
        raft.post(Local.EVENT_LOOP, LogLine("error", "replicas_differ", words))
    else:
        words = "the replicas no longer differ without a majority; one that is outvoted ends"
        raft.post(Local.EVENT_LOOP, LogLine("info", "replicas_agree", words))


def refuse_pre_vote(raft: Raft, _lead: Leader, peer: Peer, letter: PreVote) -> None:
    raft.post(peer, PreVoted(raft.term, letter.term, False, raft.known_acknowledged))


# -- older entries from disk, for a member that lags ---------------------------------------------
def take_fetched(raft: Raft, lead: Leader, letter: Fetched) -> None:
    """Send entries that the log has read to the members that need them."""
    for progress in lead.progress.values():
        if progress.fetching != letter.first:
            continue
        progress.fetching = 0
        held = [e for e in letter.entries if _is_mine(raft, e)]
        prev = progress.next - 1
        check = raft.tail.check_at(prev)
        if check is None and held and held[0].index == prev:
            check = held[0].check
        rows = [e for e in held if e.index > prev]
        if check is not None and rows and rows[0].index == progress.next:
            _send(raft, progress, check, first_within(raft.append_bytes, rows, entry_bytes))


def _is_mine(raft: Raft, entry: Entry) -> bool:
    """Whether the entry is still in this log. The log may have read it before a truncation. With
    the same index and term it is the same entry."""
    tail = raft.tail
    return (
        tail.base.index < entry.index <= tail.last.index and tail.term_at(entry.index) == entry.term
    )


# -- a snapshot, for a member that needs entries before the log's base ---------------------------
def _offer_state(raft: Raft, progress: Progress) -> None:
    """Tell a member to ask for a snapshot."""
    if not progress.installing:
        raft.counters.add("members_behind_the_log")
    progress.install(raft.now.us)
    offer = InstallSnapshot(raft.term, raft.tail.base.index, raft.config.level)
    raft.post(raft.peer(progress.name), offer)


def read_chunk(raft: Raft, lead: Leader, peer: Peer, letter: AskChunk) -> None:
    """Let the state machine read a chunk. Ignore requests from members that this leader is not
    sending a snapshot to; they were meant for an earlier leader."""
    progress = _progress_of(raft, lead, peer)
    if progress is not None and progress.installing:
        progress.heard_us = progress.asked_us = raft.now.us
        packed = configuration.pack_configuration(raft.config_history.settled)
        chunk = ReadChunk(
            peer.name, packed, letter.row, copy=letter.copy, place=letter.place, check=letter.check
        )
        raft.post(Local.MACHINE, chunk)


def send_chunk(raft: Raft, lead: Leader, _me: Peer, letter: ChunkRead) -> None:
    """Send a member the chunk that the state machine has read."""
    progress = lead.progress.get(letter.member)
    if progress is not None and progress.installing:
        progress.asked_us = raft.now.us
        raft.counters.add("snapshot_chunk_bytes", len(letter.versions))
        chunk = Chunk(
            row=letter.row,
            place=letter.place,
            check=letter.check,
            versions=letter.versions,
            sessions=letter.sessions,
            head=letter.head,
            more=letter.more,
        )
        raft.post(raft.peer(letter.member), chunk)


# -- the end of a turn ---------------------------------------------------------------------------
def open_when_all_have_formed(raft: Raft, lead: Leader) -> None:
    """Append OPENED once every member has acknowledged FORMED. Clients are served from then on, at
    the feature level that all members know. The cluster's nonce is this node's boot id, which is
    drawn at random at each start."""
    config = raft.config
    if config.opened_index or not lead.own_term_committed(raft):
        return
    level = leader_duties.common_level(raft, lead)
    if level and all(p.match >= config.formed_index for p in lead.progress.values()):
        lead.append(raft, Kind.OPENED, pack_opened(level, raft.boot.to_bytes(NONCE_BYTES)))


def missing(raft: Raft, lead: Leader) -> tuple[str, ...]:
    """The members that have not acknowledged FORMED; () once the cluster is open."""
    config = raft.config
    if 0 < config.opened_index <= raft.commit:
        return ()
    return tuple(n for n, p in lead.progress.items() if p.match < max(config.formed_index, 1))


def replicate(raft: Raft, lead: Leader) -> None:
    """Send new entries to the members, then write them to the own log."""
    for name, progress in lead.progress.items():
        if name != raft.name:
            _send_what_is_new(raft, progress)
    write_unwritten(raft, lead)


def _send_what_is_new(raft: Raft, progress: Progress) -> None:
    tail = raft.tail
    if progress.next <= tail.base.index and not progress.installing:
        _offer_state(raft, progress)
    while progress.next <= tail.last.index and progress.open:
        prev = progress.next - 1
        check = tail.check_at(prev)
        if check is None or tail.get(progress.next) is None:
            progress.fetching = progress.next if check is not None else prev
            raft.post(Local.LOG, Fetch(progress.fetching, tail.last.index))
            return
        entries = tail.slice(progress.next, tail.last.index, raft.append_bytes)
        _send(raft, progress, check, entries)


def _send(raft: Raft, progress: Progress, prev_check: bytes, entries: tuple[Entry, ...]) -> None:
    raft.post(raft.peer(progress.name), _letter(raft, progress, prev_check, entries))
    last = progress.next - 1 + len(entries)
    progress.sent(last, sum(map(entry_bytes, entries)), raft.now.us)


def _letter(
    raft: Raft, progress: Progress, prev_check: bytes, entries: tuple[Entry, ...]
) -> Append:
    prev = progress.next - 1
    return Append(
        raft.term,
        prev,
        raft.tail.term_at(prev),
        prev_check,
        tuple(entry[1:6] for entry in entries),
        raft.commit,
        progress.holds,
        raft.min_match,
    )


def write_unwritten(raft: Raft, lead: Leader) -> None:
    """Write new entries to the leader's own log. Its acknowledgement counts like any other. It does
    not wake this node if other members must acknowledge too, because it usually arrives before
    theirs."""
    if lead.unwritten:
        entries, lead.unwritten = lead.unwritten, []
        last = raft.tail.last
        sealed = ((raft.me, Appended(raft.term, last.index, last.check)),)
        raft.write(entries=entries, sealed=sealed, quiet=not lead.decides_alone)


def beat(raft: Raft, lead: Leader) -> None:
    """The regular heartbeat. It starts a round, which also confirms the waiting reads, and asks
    members again whose answer may be lost."""
    now = raft.now.us
    lead.heartbeat_us = now + raft.timing.heartbeat_us
    held = [(p.disk, min(p.match, raft.commit)) for p in lead.progress.values()]
    raft.min_match = max(raft.min_match, min(index for _disk, index in held))
    raft.acknowledged.learn(held, raft.config)
    start_round(raft, lead, raft.known_acknowledged)
    for name, progress in lead.progress.items():
        timing = raft.timing
        pause_us = timing.heartbeat_us if progress.waiting else timing.election_us_min
        if name != raft.name and now - progress.asked_us >= pause_us:
            _ask_again(raft, progress)
    if lead.differing:
        _tell_of_a_split(raft, lead)  # the voters may have changed
    raft.keep_watermark_near()
    raft.address_book.confirm()
    raft.post(Local.GATEWAY, LeaderHeard(raft.commit))


def _ask_again(raft: Raft, progress: Progress) -> None:
    """Repeat an Append whose letter or acknowledgement may be lost with a connection.

    An empty Append is enough, and idle members get one too: a member that restarted learns from it
    how far its log is verified, and a commit index counts only up to there. A probe is sent again
    as it was. If the entry is no longer in memory, probing starts anew.
    """
    if progress.installing or progress.next <= raft.tail.base.index:
        _offer_state(raft, progress)
        return
    prev = progress.next - 1
    check = raft.tail.check_at(prev)
    if progress.probing or check is None:
        progress.probe_from(progress.next if progress.probing else progress.match + 1)
    else:
        progress.asked_us = raft.now.us
        raft.post(raft.peer(progress.name), _letter(raft, progress, check, ()))


def start_round(raft: Raft, lead: Leader, acknowledged: tuple[Held, ...] = ()) -> None:
    """Send a heartbeat to every member. The waiting reads join this round."""
    lead.next_round(raft)
    if lead.own_term_committed(raft):
        lead.reads.join(lead.round, raft.commit)
    for name, progress in lead.progress.items():
        if name != raft.name:
            known = (raft.commit, progress.holds, raft.min_match, acknowledged)
            raft.post(raft.peer(name), Heartbeat(raft.term, lead.round, *known))
    _told(raft, lead)
    _confirm_reads(raft, lead)


def start_round_for_reads(raft: Raft, lead: Leader) -> None:
    """Start a round for waiting reads, unless one is running. Then they wait for the next, at most
    one heartbeat interval."""
    if lead.reads.waiting and not lead.reads.under_way and lead.own_term_committed(raft):
        start_round(raft, lead)


def tell_commit(raft: Raft, lead: Leader) -> None:
    """Tell the followers the commit index. Usually the next Append or heartbeat does; otherwise a
    Commit after 10 ms. Members whose clients wait are told at once, because they answer those
    clients."""
    if raft.commit <= lead.commit_told:
        lead.commit_tick_us = 0
        return
    told = {
        to.name
        for to, x in raft.out
        if isinstance(x, Append) and x.commit == raft.commit and isinstance(to, Peer)
    }
    for name in sorted(lead.awaiting - told):
        if name in lead.progress:
            raft.post(raft.peer(name), Commit(raft.term, raft.commit))
    lead.awaiting.clear()
    if told:
        _told(raft, lead)
    elif not lead.commit_tick_us:
        lead.commit_tick_us = raft.now.us + raft.timing.commit_tick_us
    elif raft.now.us >= lead.commit_tick_us:
        for name in lead.progress:
            if name != raft.name:
                raft.post(raft.peer(name), Commit(raft.term, raft.commit))
        _told(raft, lead)


def _told(raft: Raft, lead: Leader) -> None:
    lead.commit_told = raft.commit
    lead.commit_tick_us = 0


def has_lost_its_majority(raft: Raft, lead: Leader) -> bool:
    """CheckQuorum (thesis §6.2): a leader that no majority follows steps down, so that clients do
    not wait for it."""
    if raft.now.us <= lead.followed_until_us:
        return False
    if raft.name in lead.progress:
        lead.progress[raft.name].heard_us = raft.now.us
    heard = majority_value([p.heard_us for p in lead.voters])
    lead.followed_until_us = heard + raft.timing.step_down_us
    return raft.now.us > lead.followed_until_us


def has_stalled(raft: Raft) -> bool:
    """Whether this node's disk has taken seconds for a write. Then another node should lead."""
    return raft.now.us - raft.unsaved_since_us > raft.timing.stall_us

"""Every letter that the actors of a node, and the nodes, send to each other.

Read this first. A new feature usually begins with a new letter or a new field here. Each letter is
a NamedTuple of immutable values; they are grouped by sender and receiver. Requests are verbs,
reports are past participles. The most significant field comes first. Inside a node letters pass by
reference. Those between nodes have a tag (`codec.py`), and new fields go last, with a default.

    client ─1 Put─▶ gateway ─2 Propose─▶ consensus ─3 Write─▶ log ─4 Appended─▶ consensus
       ▲               ▲                  │  └─3' Append─▶ peers ─▶ their logs ─4' Appended─┘
       └──7 reply──────┴─6 Applied─ state machine ◀─5 Apply─┘

Units: `_ms` is milliseconds, `_us` microseconds. Each gateway numbers its batches, from 1 at each
boot. An index, term or disk of 0 means "none".
"""

from typing import Any, Literal, NamedTuple

from dkv.limits import KIB, MIB
from dkv.messages.entries import Caller, Entry, LogPosition
from dkv.release import BOOTSTRAP_LEVEL

MAX_APPEND_BYTES = 1 * MIB  # entries in one Append; a larger entry travels alone
CHUNK_BYTES = 256 * KIB  # of a snapshot in one letter, beyond one version
PEER_PROTOCOL_VERSION = 2

EntryFields = tuple[int, int, int, int, bytes]  # in an Append: term, kind, tick, wall, payload
MemberAddress = tuple[str, str, bytes, str]  # name, peer address, peer Curve key, client address
DiskAck = tuple[
    int, int
]  # disk id, and the highest committed index that this disk has acknowledged
DiskMember = tuple[int, MemberAddress]  # a member and its disk id
EntryTimes = tuple[int, int]  # when an entry reached this node, and was saved (us); 0: unknown


# == event loop ↔ consensus and gateway: what the ports receive and send =========================
class FromPeer(NamedTuple):
    """A frame that the peer port received, or one that this node's own log sent to it."""

    key: bytes  # the connection's Curve key; empty for the node's own frames, and without security
    frame: bytes


class FromClient(NamedTuple):
    """A frame that the client port received, and its sender (routing id, User-Id, IP address)."""

    client: bytes
    user_id: str
    frame: bytes
    address: str = ""


class CloseConnections(NamedTuple):
    """The client port must end all connections of these keys (User-Ids)."""

    user_ids: frozenset[str]


# == gateway → consensus; one that does not lead forwards them to the leader, once ================
class Propose(NamedTuple):
    """Append these requests as one entry. `round` is the leader's last heartbeat that the
    forwarding node had heard, from which the leader knows the letter's minimum age. A gateway
    writes 0."""

    batch: int
    ttl_ms: int
    round: int
    needs_space: bool  # the requests need space, so they are refused while the disk is low
    requests: tuple[bytes, ...]


class ReadIndex(NamedTuple):
    """Ask which index the state must have applied before it can answer these reads linearizably
    (thesis §6.4). `term` is that of the forwarding node, which thereby confirms the leader for
    these reads; 0 confirms nothing."""

    batch: int
    term: int = 0


class AdminCall(NamedTuple):
    """A request about the cluster itself, for the leader (`dkv.cluster.admin_requests`).
    The answer is AdminResponse. `round` is as in Propose."""

    batch: int
    ttl_ms: int
    round: int
    request: bytes  # packed AdminRequest


# == consensus → gateway (for what was forwarded: through the origin's consensus) ================
class Refused(NamedTuple):
    """This consensus actor neither appended nor forwarded the batch."""

    batch: int
    code: int


class ReadIndexResponse(NamedTuple):
    """The reads of this batch may be answered once `index` is applied."""

    batch: int
    index: int


class AdminResponse(NamedTuple):
    """The answer to an AdminCall: code OK and a packed map, or another code and a packed sentence.
    `applied` says whether the change was made: "no", "yes" or "unknown"."""

    batch: int
    code: int
    result: bytes
    applied: str = "no"


class LeaderChanged(NamedTuple):
    """The leader, as far as this node knows. `waiting` names the members that must still come
    before the cluster opens; or, while no leader is known, the members that this node does not
    hear."""

    term: int
    leader: str
    is_bootstrapped: bool
    waiting_for: tuple[str, ...]
    feature_level: int = BOOTSTRAP_LEVEL  # the cluster's feature level, as far as it is committed
    is_level_stale: bool = False  # the level may have risen without this node's knowledge


class LeaderAlive(NamedTuple):
    """Sent at each heartbeat: the cluster has a leader. This node leads, or has just heard the
    leader. `commit` is the leader's; this node's state machine lacks `lag` of these entries."""

    commit_index: int
    lag: int = 0


# == consensus → log =============================================================================
class Persist(NamedTuple):
    """Delete the entries from `cut_from` on, add `entries`, save term and vote; after the commit,
    send the sealed letters.

    Every letter that promises durability is sealed in a Write, so it cannot leave before its
    promise is true. `commit` lets the log raise its watermark. A sealed letter is addressed to a
    member's name. If `acknowledged` has changed, it is saved with the next write of the watermark.
    """

    sequence: int
    truncate_from: int
    entries: tuple[Entry, ...]
    term: int
    voted_for: int
    commit_index: int
    send_after_sync: tuple[tuple[str, bytes], ...]
    acknowledged: tuple[DiskAck, ...] = ()


class Fetch(NamedTuple):
    """Read entries from `first` to `last`: as many as fit into 4 MiB, at least two."""

    first: int
    last: int


class AdvanceBase(NamedTuple):
    """Delete the log's entries through this index. The log answers with the `Position` of its new
    base: it holds only what follows that entry."""

    through: int


class DeclareDataLost(NamedTuple):
    """This disk has lost entries that it had acknowledged, through `index`. Record that in the
    watermark, then end the node."""

    index: int
    message: str


# == log → consensus =============================================================================
class Persisted(NamedTuple):
    """Every Write through `number` is on disk. For a leader this is its own acknowledgement."""

    sequence: int


class Fetched(NamedTuple):
    """The entries that a Fetch asked for, from `first` on."""

    first: int
    entries: tuple[Entry, ...]


class DiskSpaceChanged(NamedTuple):
    """How full the disk is: 0 enough space, 1 low (refuse what needs space), 2 critical (accept no
    entries)."""

    disk_pressure: int


# == consensus → state machine ===================================================================
class Apply(NamedTuple):
    """Apply these entries: they are committed, and this node's own log has saved them. `times`
    are those of each entry, for `tail`."""

    entries: tuple[Entry, ...]
    times: tuple[EntryTimes, ...] = ()


class CatchUpTo(NamedTuple):
    """The state's permissions count as current once this index is applied; see
    `dkv.cluster.catch_up`. INT_MAX: the index is not known yet. Replaces the previous CatchUpTo."""

    index: int


class ReadChunk(NamedTuple):
    """Read one chunk of the state for `member`; see ChunkRequest. `configuration` is the committed one,
    packed."""

    member: str
    configuration: bytes
    version_id: int
    copy_index: int
    session_offset: int
    checksum: bytes


# == state machine → consensus ===================================================================
class Durable(NamedTuple):
    """state.db has saved everything through this entry. So the log may delete it, and the state
    machine can take more. Sent after each commit, and at a start with a full quota.

    `is_full`: the quota is reached, so what needs space is refused. `compaction` holds the requests
    that this node's retention policy asks for now. Only a leader appends them."""

    index: int
    is_full: bool = False
    compaction: tuple[bytes, ...] = ()


class NextExpiry(NamedTuple):
    """Something expires at this tick (0: nothing does). Replaces the previous NextExpiry. `applied`
    is the last entry that the state machine had applied then."""

    cluster_time_ms: int
    applied_index: int = 0
    has_leases: bool = False


class StateHashed(NamedTuple):
    """The hash of this replica's state at `index`. Consensus passes it on to the leader."""

    index: int
    state_hash: int


class ChunkRead(NamedTuple):
    """The answer to a ReadChunk, to be sent to `member`."""

    member: str
    chunk: "Chunk"


class Installed(NamedTuple):
    """state.db now holds a snapshot at this entry. The gateway hears it too, because entries up to
    there were not applied one by one and have no results. If the log does not hold the entry,
    consensus passes this on, and the log begins anew after it. `configuration` is the one at that
    entry, packed."""

    index: int
    term: int
    checksum: bytes
    cluster_time_ms: int
    configuration: bytes


class Identified(NamedTuple):
    """The id by which clients know this cluster, once it is final. For the gateway."""

    cluster_id: bytes


class AccessChanged(NamedTuple):
    """Grants and revocations (`dkv.kv.access.Access`), at the start and after each change. For the
    gateway, before the answers of the entry that changed them. `is_current` is False while the
    state has not reached the index in `CatchUpTo`. If revocations have changed, the
    gateway passes it on to consensus."""

    access: Any
    is_current: bool = True


# == gateway ↔ state machine =====================================================================
class Read(NamedTuple):
    """Answer these reads once `index` is applied (0: from any state). Each is a connection, a
    deadline (monotonic us), the packed operations of a request (any number of gets, or one other
    read), and who asks. Each gets its answer in a ReadResponse, in any order."""

    batch: int
    index: int
    reads: tuple[tuple[bytes, int, bytes, Caller], ...]


class CancelReads(NamedTuple):
    """Nobody waits any more for the reads of these connections, or for the AwaitChanges with the
    batch number `poll`."""

    clients: frozenset[bytes] = frozenset()
    poll: int = 0


class AwaitChanges(NamedTuple):
    """Answer this poll of a watch when it has events, or after `wait_ms`. `read` is packed as in
    Read. The answer comes in a ReadResponse. After `ttl_ms` the client no longer waits."""

    batch: int
    wait_ms: int
    read: bytes
    caller: Caller
    ttl_ms: int


class ReadResponse(NamedTuple):
    """The packed answers to the reads at `places` of a batch, from a state that had applied the
    entry `applied`. Without answers, their deadlines have passed. The last answer lacks the last
    `left` gets of its request, which come in later letters."""

    batch: int
    indexes: tuple[int, ...]
    responses: tuple[bytes, ...]
    applied_index: int = 0
    remaining_gets: int = 0


class Applied(NamedTuple):
    """The packed answers to the requests of a batch that this node proposed, in their order.
    `taken_us` says when the state machine received the committed entry (monotonic)."""

    batch: int
    responses: tuple[bytes, ...]
    received_us: int = 0


class StateCommitted(NamedTuple):
    """The thread that writes state.db to the state machine: a commit has ended, or has failed."""


# == every actor =================================================================================
class PeerList(NamedTuple):
    """Names, addresses and keys of the members. Consensus sends it to the event loop and the
    gateway. `gone` names those that were removed; they are told so when they connect.
    `unconfirmed`: a part of it comes from a single member, so use it for connections only; do not
    save it or pass it on. `certificates` (name, text) are those in this node's settings, for
    consensus."""

    members: tuple[MemberAddress, ...]
    removed: tuple[str, ...] = ()
    unconfirmed: bool = False
    certificates: tuple[tuple[str, bytes], ...] = ()


class Probe(NamedTuple):
    """The HTTP server asks the gateway to try a linearizable read. Only the latest counts."""

    number: int


class CheckDisk(NamedTuple):
    """Somebody asks about this node's health. The log must try out its disk, because an idle
    node would not notice that the disk is hung or full."""


class StallChanged(NamedTuple):
    """From the event loop to consensus: the first vital part of this node that is stalled
    (`dkv.health`), or "" if none is any more."""

    part: str


# What a line of the node's log is about. `make docs-tables` copies the comments.
Reason = Literal[
    "admin",  # an admin asks for a change of access or members, a compaction or a snapshot
    "bootstrap",  # this node would bootstrap a second cluster if it lost its data directory
    "certificate",  # a certificate is renewed or ends, a file is not used, or the clock is late
    "connections_full",  # so many clients are connected that new ones are refused
    "denied",  # a client's role, grants or revoked certificate did not allow an operation
    "disk_replaced",  # a member came with another disk; `QUORUM LOST` if a majority is now lost
    "disk_stalled",  # this node gave up leadership, because its disk or another part is stalled
    "disowned",  # the cluster does not count this disk, so the node starts again to join
    "ended",  # why the run ended; as text, this is the last line, `dkv: …`
    "etcd",  # the etcd port serves, is open to anybody, has ended, or has something else to say
    "file_damaged",  # a file that the node does not need was damaged, and was renamed
    "forming",  # the cluster waits for the members that are named
    "insecure",  # the node runs without certificates
    "joining",  # this node became a member, or waits to be taken in; the line says what to type
    "leader",  # which node leads, or that no leader is known
    "level",  # all members are upgraded: new features are used, and older versions are refused
    "level_held",  # --feature-level-max keeps the feature level from rising, or came too late
    "listening",  # the ports are open
    "local_settings",  # addresses are not remembered, or local_settings.db was damaged
    "misfit",  # a node belongs to another cluster: names, token, authority, limits or salt differ
    "open",  # clients are served
    "quota",  # this node's data has reached --quota, or is below it again
    "reached",  # this node reaches a member again
    "reload",  # certificates were read again, or could not be read
    "removed",  # a member says that this node was removed; it believes a majority
    "replicas_agree",  # the states of the voters no longer differ
    "replicas_differ",  # the states of voters differ, and no majority agrees
    "set_aside",  # the data of an earlier membership was moved into the folder `former`
    "slow_request",  # a request took longer than --slow-request-ms
    "snapshot_damaged",  # the state that this node was receiving was damaged; it begins again
    "snapshot_waits",  # this node's disk has no room for the state that it must receive
    "stalled",  # a part of this node has made no progress for 3 s, or has recovered
    "stopped",  # the node has stopped
    "stopping",  # the node begins to stop
    "unprotected",  # a protection does not work on this system; the line says what to do
    "unreachable",  # this node cannot reach a member; the line has the address and the cause
    "unread",  # a connection had sent too much that was not read yet, and was ended
    "waiting",  # clients have not been served for some time; the line says what is missing
]


class LogLine(NamedTuple):
    """A line for the node's log output, which the event loop writes. `severity` is debug, info,
    warning or error; `request_id` names the request that the line is about, if there is one."""

    severity: str
    reason: Reason
    message: str
    request_id: bytes = b""


class Stop(NamedTuple):
    """Take no new work, finish what can be finished, close files, then answer Stopped."""


class Stopped(NamedTuple):
    """This actor has stopped."""

    actor: str


# == consensus ↔ consensus of another node =======================================================
class Envelope(NamedTuple):
    """Sender and receiver of a frame between nodes. `to_disk` and `to_boot` are 0 while the sender
    does not know them.

    `formed` is the checksum of the FORMED entry that the sender knows (NO_CHECKSUM: none),
    `genesis` that of its first entry. In an answer, `to_boot` is the boot that the request came
    from."""

    cluster_id: bytes
    genesis_checksum: bytes
    name: str
    disk_id: int
    boot_id: int
    to_disk_id: int
    to_boot_id: int
    bootstrap_checksum: bytes


class Hello(NamedTuple):
    """Tells another node this one's disk and boot (in the envelope) and the index of the newest
    configuration that this node knows to be committed. It is also the answer to a letter for
    another disk or boot. A member that knows a later configuration answers with its members; see
    `dkv.cluster.address_book`. `peer` and `client` are the sender's own addresses; they
    replace what it said earlier."""

    index: int = 0
    members: tuple[DiskMember, ...] = ()
    peer_address: str = ""
    client_address: str = ""


class ClusterMismatched(NamedTuple):
    """Tells a node of another cluster, or with other limits, the settings of this one, so that it
    can name the differences."""

    names: tuple[str, ...]
    token_check: bytes
    authority_check: bytes
    limits: tuple[int, ...]


class DiskReplaced(NamedTuple):
    """Tells a node that the member of its name has another disk."""

    is_bootstrapped: bool


class Removed(NamedTuple):
    """Tells a node that its disk was a member's and is none any more, by the committed entry
    `index`. `disk` is the removed one; it is 0 if the envelope names it. Only 0.4 reads it."""

    index: int
    disk_id: int = 0


class PreVote(NamedTuple):
    """Ask whether the receiver would vote for the sender in `term`. No term changes (thesis §9.6).
    `acknowledged`, here and in other letters, is what the sender knows of the members' disks
    (`dkv.raft.rollback_detection`)."""

    term: int
    last_index: int
    last_term: int
    acknowledged: tuple[DiskAck, ...] = ()


class PreVoteResponse(NamedTuple):
    """The answer to a PreVote. `term` is the voter's own, `asked` the one in the question."""

    term: int
    requested_term: int
    granted: bool
    acknowledged: tuple[DiskAck, ...] = ()


class RequestVote(NamedTuple):
    """Ask for a vote. Sealed: the candidate's own term and vote are on its disk (thesis §3.4).
    `transfer`: the leader told the candidate to take over, so voters must not ignore it although
    they hear that leader (§3.10)."""

    term: int
    last_index: int
    last_term: int
    transfer: bool = False
    acknowledged: tuple[DiskAck, ...] = ()


class VoteResponse(NamedTuple):
    """The answer to a RequestVote. A granted vote is sealed, a refusal is not."""

    term: int
    granted: bool


class AppendEntries(NamedTuple):
    """The entries after (prev_index, prev_term, prev_checksum). Without entries it asks whether the
    receiver's log matches there (thesis §3.5).

    `match` is the index through which the receiver's disk must hold the log, as the leader knows:
    acknowledged in this term, or committed and acknowledged before. `min_match` is the lowest match
    of all members.
    """

    term: int
    prev_index: int
    prev_term: int
    prev_checksum: bytes
    entries: tuple[EntryFields, ...]
    commit_index: int
    match_index: int
    min_match_index: int


class AppendAccepted(NamedTuple):
    """Sealed: this disk holds the leader's log of `term` through `index`, whose checksum is
    `checksum`."""

    term: int
    index: int
    checksum: bytes


class AppendRejected(NamedTuple):
    """The receiver of an Append has no entry (prev_index, prev_term). The hint is its largest index
    up to there whose term is not newer, with that term. So finding the common part of two diverged
    logs costs one round trip per term (§5.3)."""

    term: int
    prev_index: int
    last_index: int
    hint_term: int
    hint_index: int


class Heartbeat(NamedTuple):
    """The leader is alive. `round` numbers the heartbeats, so that answers can confirm that it
    still leads. Regular heartbeats carry `acknowledged`, those for reads do not."""

    term: int
    round: int
    commit_index: int
    match_index: int
    min_match_index: int
    acknowledged: tuple[DiskAck, ...] = ()


class HeartbeatResponse(NamedTuple):
    """The answer to a Heartbeat; it never waits for the log. `space` says how full the member's
    disk is, as in DiskSpaceChanged. `level` and `version` are those of its software
    (`dkv.release`). For `bootstraps_alone`, see `dkv.cluster.bootstrap_guard`. `stalled` is as in
    StallChanged."""

    term: int
    round: int
    disk_pressure: int
    feature_level: int = BOOTSTRAP_LEVEL
    version: str = ""
    bootstraps_alone: bool = False
    stalled: str = ""


class Commit(NamedTuple):
    """The commit index. Members whose clients wait for it get it at once; the others only if no
    Append or heartbeat has told them within 10 ms (`Timing.append_delay_us`)."""

    term: int
    commit_index: int


class TimeoutNow(NamedTuple):
    """From the leader of `term` to a voter that holds its whole log: start an election now (thesis
    §3.10)."""

    term: int


class InstallSnapshot(NamedTuple):
    """The leader's log holds only entries after `base`, and the member needs earlier ones. Its
    state machine must ask for the state with ChunkRequest, or ask again (thesis §5.3). `level` is the
    cluster's feature level, which the state may need."""

    term: int
    base_index: int
    feature_level: int = BOOTSTRAP_LEVEL


class ChunkRequest(NamedTuple):
    """From the receiving state machine to the leader's consensus actor: send the versions after
    `version_id`. When it has all versions, it asks for the sessions from `place` on, of the copy
    made at entry `copy`. `checksum` is the running checksum of everything received so far. Any
    member that has applied as much can answer."""

    version_id: int
    copy_index: int
    session_offset: int
    checksum: bytes


class Chunk(NamedTuple):
    """One part of a snapshot: the versions after `version_id`, in order. The last part also has
    the metadata (`meta`) and the sessions from `place` on; `more` says that further sessions
    follow. `checksum` continues the checksum in ChunkRequest. The letter has no term, because all
    members apply the same entries."""

    version_id: int
    session_offset: int
    checksum: bytes
    versions: bytes
    sessions: tuple[tuple[int, bytes], ...]
    meta: bytes
    has_more: bool


# fmt: off
Message = (
    FromPeer | FromClient | Propose | ReadIndex | AdminCall | Refused | ReadIndexResponse | AdminResponse
    | LeaderChanged | LeaderAlive | Persist | Fetch | AdvanceBase | DeclareDataLost | Persisted | Fetched
    | LogPosition | DiskSpaceChanged | Apply | ReadChunk | Durable | NextExpiry | StateHashed
    | ChunkRead | Installed | Identified | Read | CancelReads | AwaitChanges | ReadResponse
    | AccessChanged | Applied | StateCommitted | PeerList | Probe | LogLine | Stop | Stopped | Hello
    | ClusterMismatched | DiskReplaced | Removed | PreVote | PreVoteResponse | RequestVote | VoteResponse
    | AppendEntries | AppendAccepted | AppendRejected | Heartbeat | HeartbeatResponse | Commit | TimeoutNow
    | InstallSnapshot | ChunkRequest | Chunk | CloseConnections | CatchUpTo | CheckDisk | StallChanged
)
# fmt: on

# The letters that may come from another node, by their tags on the wire. A tag never changes its
# meaning. A frame with any other letter is dropped as a whole, and counted.
PEER_MESSAGE_TYPES: dict[int, Any] = {
    20: Refused,
    21: ReadIndexResponse,
    24: AdminResponse,
    63: StateHashed,
    90: Hello,
    91: ClusterMismatched,
    92: DiskReplaced,
    93: Removed,
    100: PreVote,
    101: PreVoteResponse,
    102: RequestVote,
    103: VoteResponse,
    110: AppendEntries,
    111: AppendAccepted,
    112: AppendRejected,
    113: Heartbeat,
    114: HeartbeatResponse,
    115: Commit,
    116: TimeoutNow,
    120: Propose,
    121: ReadIndex,
    122: AdminCall,
    130: InstallSnapshot,
    131: ChunkRequest,
    132: Chunk,
}

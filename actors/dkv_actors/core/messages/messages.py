"""Every message that actors and nodes exchange, grouped by sender and receiver.

A write takes this path:

    gateway --Propose--> consensus --Persist--> log --Persisted--> consensus
                         consensus --AppendEntries--> followers --AppendAccepted--> consensus
                         consensus --Apply--> state machine --Applied--> gateway

Messages to actors are serialized even inside a node, and decoding enforces the annotations in this
file (`codec.py`). Section numbers refer to Ongaro's Raft thesis.

Terms used throughout:

- A batch is a group of client requests. A gateway numbers its batches from 1 after each start.
- BOOTSTRAP_LEVEL, the lowest feature level, means that the level is unknown or the cluster is not
  bootstrapped.
- "Packed" means encoded with msgpack.
- An index, term or disk id of 0 means "none".
"""

from enum import IntEnum
from typing import Annotated, Literal, NamedTuple
from zlib import crc32

from msgspec import Meta, Struct

from dkv._limits import INT_MAX, KIB, MAX_SUMMARY_BOUND_BYTES, MAX_SUMMARY_RANGES, MIB
from dkv._protocol.results import JoinInfoResult
from dkv._protocol.status import NodeStatus
from dkv._release import BOOTSTRAP_LEVEL
from dkv_actors.core.messages.entries import Entry, LogPosition
from dkv_actors.core.messages.payloads import Caller

MAX_APPEND_BYTES = 1 * MIB  # Entry bytes per AppendEntries. A larger entry is sent alone.
CHUNK_BYTES = 256 * KIB  # Target size of a snapshot chunk, which one key version may exceed.
MAX_CHUNKS_IN_FLIGHT = 64  # To one member. They also take at most about WINDOW_BYTES.
MAX_ARRAY_ITEMS = 65_536
PEER_PROTOCOL_VERSION = 4


# Input from other nodes is untrusted, so peer messages use these bounded types.
Uint = Annotated[int, Meta(ge=0, le=INT_MAX)]
type Array[T] = Annotated[tuple[T, ...], Meta(max_length=MAX_ARRAY_ITEMS)]
_Bound = Annotated[bytes, Meta(max_length=MAX_SUMMARY_BOUND_BYTES)]
_SummaryRanges = Annotated[tuple[tuple[_Bound, _Bound], ...], Meta(max_length=MAX_SUMMARY_RANGES)]


class Message(Struct, frozen=True, array_like=True, gc=False):
    """Base class of all messages. A message is encoded as the array `[tag, field, ...]`."""


class LocalMessage(Message, frozen=True, tag=lambda name: crc32(name.encode())):
    """A message that never leaves its node. Its tag is derived from the class name."""


class PeerMessage(Message, frozen=True):
    """A message that may also be sent to another node, which may run a different release.

    Never reuse a tag or reorder fields. Add new fields at the end, with a default.
    """


# == Records inside messages ======================================================================
class DiskPressure(IntEnum):
    """How short a node is of disk space."""

    NONE = 0
    LOW = 1  # Writes that need more space are rejected.
    CRITICAL = 2  # The log accepts no entries.


class ReplicatedEntry(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An `Entry` without its index and checksum, which the follower computes itself."""

    term: Uint
    kind: Uint
    cluster_time_ms: Uint
    timestamp_ms: Uint
    payload: bytes

    @classmethod
    def from_entry(cls, entry: Entry) -> ReplicatedEntry:
        """Return the part of `entry` that is sent to followers."""
        return cls(entry.term, entry.kind, entry.cluster_time_ms, entry.timestamp_ms, entry.payload)


class MemberAddress(NamedTuple):
    """How to reach a member."""

    name: str
    peer_address: str
    client_address: str


class IntroducedMember(NamedTuple):
    """A member as another one describes it. `key` is the public CURVE key of its peer port."""

    disk_id: Uint
    address: MemberAddress
    key: bytes


class MemberCertificate(NamedTuple):
    """A node's verified certificate: its name, its public CURVE key and its text."""

    name: str
    key: bytes
    certificate: bytes


class DiskAck(NamedTuple):
    """The highest committed index that a disk has acknowledged.

    Members exchange these records in `acknowledged` fields to detect a data directory that was
    replaced by an older copy (`dkv_actors.core.raft.rollback_detection`).
    """

    disk_id: Uint
    index: Uint


class EntryTimes(Struct, frozen=True, array_like=True, gc=False):
    """When this node received and persisted an entry, on the monotonic clock. 0 if unknown."""

    received_us: int = 0
    persisted_us: int = 0


class OutgoingFrame(Struct, frozen=True, array_like=True, gc=False):
    """An encoded peer frame and the name of the member to send it to."""

    member: str
    frame: bytes


class ClientRead(Struct, frozen=True, array_like=True, gc=False):
    """A client's read request.

    Attributes:
        client: The routing id of the client's connection.
        deadline_us: When the client stops waiting, on the monotonic clock.
        ops: The packed operations: any number of `get` operations, or one other read.
        caller: The identity whose permissions apply.
        principal: The client's authenticated name. Connections with the same name count as one
            client for fair scheduling and backpressure. Empty in insecure mode.
    """

    client: bytes
    deadline_us: int
    ops: bytes
    caller: Caller
    principal: str = ""


class SnapshotRecord(NamedTuple):
    """A session, lease or other record of the state, as sent in a snapshot."""

    kind: Uint
    number: Uint
    packed: bytes


# == Network ports ↔ consensus and gateway ========================================================
class FromPeer(LocalMessage, frozen=True):
    """A frame from the peer port, or from this node's own log actor.

    Attributes:
        key: The sender's CURVE key. It is empty for the node's own frames and in insecure mode.
        frame: The encoded envelope and messages.
        connection: The ZeroMQ routing id of the connection. It is empty for the node's own frames.
    """

    key: bytes
    frame: bytes
    connection: bytes = b""


class PeerDisconnected(LocalMessage, frozen=True):
    """The other side or the network has closed the peer connection with this routing id."""

    connection: bytes


class ProbePeer(LocalMessage, frozen=True):
    """Make the event loop test the peer port of a member whose `connection` has closed.

    If the port refuses a new connection while another member is reachable, the response is
    `PeerDown`. Otherwise there is none. Each message supersedes the previous one.
    """

    member: str
    connection: bytes


class PeerDown(LocalMessage, frozen=True):
    """The response to a `ProbePeer`: the process that had opened `connection` has exited."""

    connection: bytes


class FromClient(LocalMessage, frozen=True):
    """A frame from the client port.

    Attributes:
        client: The ZeroMQ routing id of the connection.
        user_id: The connection's ZAP User-Id, which identifies the client's key.
        frame: The encoded request.
        address: The client's IP address.
    """

    client: bytes
    user_id: str
    frame: bytes
    address: str = ""


class ClientDisconnected(LocalMessage, frozen=True):
    """The client connection with this routing id has closed."""

    client: bytes


class CertificatePresented(LocalMessage, frozen=True):
    """Tells the event loop which certificate a client uses, for the status and expiry warnings.

    Attributes:
        client: The routing id of the connection.
        key: The connection's public key, which the gateway has authenticated.
        certificate: The text that the client has sent. It is unverified, because the key may have
            been authenticated earlier, with another certificate.
    """

    client: bytes
    key: bytes
    certificate: bytes


class CloseConnections(LocalMessage, frozen=True):
    """Close all client connections that have one of these ZAP User-Ids."""

    user_ids: frozenset[str]


# == Gateway → consensus. A follower forwards these to the leader, at most once. ==================
class Propose(PeerMessage, frozen=True, tag=120):
    """Append a batch of write requests as one log entry.

    Attributes:
        batch: The batch number.
        ttl_ms: How long the proposal remains valid.
        round: The number of the last heartbeat that the forwarding follower received. The leader
            knows when it sent its heartbeats, so it can estimate whether `ttl_ms` has passed
            without comparing clocks. The gateway sets 0.
        needs_space: Whether to reject the requests while disk space is low.
        requests: The packed `Request`s.
        max_write_bytes: The most that the writes of keys can add to the log and the state.
    """

    batch: Uint
    ttl_ms: Uint
    round: Uint
    needs_space: bool
    requests: Array[bytes]
    max_write_bytes: Uint = 0


class FindProposals(PeerMessage, frozen=True, tag=123):
    """Ask whether these batches have arrived. The response, if any are missing, is `ProposalsLost`.

    The question follows the proposals on the same connection, so it cannot overtake them.
    """

    batches: Array[Uint]


class ReadIndex(PeerMessage, frozen=True, tag=121):
    """Request the index that must be applied before a batch of linearizable reads runs (§6.4).

    The leader must first confirm that a majority still follows it, normally with heartbeats. A
    voter that forwards the request sets `term` to its current term. If that is the leader's term,
    the request itself serves as this voter's confirmation.
    """

    batch: Uint
    term: Uint = 0


class WitnessedReadIndex(LocalMessage, frozen=True):
    """Like `ReadIndex`, for one read whose client is asking followers to confirm the leader."""

    batch: int
    testimonies: bytes


class AskWitness(LocalMessage, frozen=True):
    """Request this node's `Testimony`, for the questions that clients have asked by now."""


class AdminCall(PeerMessage, frozen=True, tag=122):
    """An administrative request for the leader, such as a membership change.

    `request` is packed by `dkv_actors.core.cluster.admin_requests`. The other fields are as in
    `Propose`.
    """

    batch: Uint
    ttl_ms: Uint
    round: Uint
    request: bytes


# == Consensus → gateway. Responses to forwarded requests return through the follower. ============
class Refused(PeerMessage, frozen=True, tag=20):
    """The batch was neither appended nor forwarded. `code` is a `Code`."""

    batch: Uint
    code: Uint


class ProposalsLost(PeerMessage, frozen=True, tag=25):
    """The leader has not appended these batches, so they should be proposed again.

    Unlike `Refused`, this is no promise. A batch may yet arrive on an earlier connection.
    """

    batches: Array[Uint]


class ReadIndexResponse(PeerMessage, frozen=True, tag=21):
    """The reads of this batch may run once `index` is applied."""

    batch: Uint
    index: Uint


class AdminResponse(PeerMessage, frozen=True, tag=24):
    """The response to an `AdminCall`.

    Attributes:
        batch: The batch number of the call.
        code: A `Code`.
        result: A packed map on success, otherwise a packed error message.
        applied: Whether the change took effect: "no", "yes" or "unknown".
    """

    batch: Uint
    code: Uint
    result: bytes
    applied: str = "no"


class LeaderChanged(LocalMessage, frozen=True):
    """This node's view of the cluster's leadership has changed.

    Attributes:
        term: The current term.
        leader: The leader's name, or empty if no leader is known.
        is_bootstrapped: Whether the cluster has completed its bootstrap and serves clients.
        waiting_for: The members that the bootstrap is waiting for. While no leader is known, these
            are instead the members from which this node receives no messages.
        feature_level: The cluster's committed feature level.
        is_level_stale: Whether entries that this node still lacks may have raised the level.
    """

    term: int
    leader: str
    is_bootstrapped: bool
    waiting_for: tuple[str, ...]
    feature_level: int = BOOTSTRAP_LEVEL
    is_level_stale: bool = False


class WitnessedIndex(LocalMessage, frozen=True):
    """Like `ReadIndexResponse`, but valid only if the client's witnesses confirm the leader."""

    batch: int
    index: int


class Testimony(LocalMessage, frozen=True):
    """The answer to `AskWitness`. The fields are those of `WitnessResult`."""

    testimony: bytes
    needed: int


class JoinInfoChanged(LocalMessage, frozen=True):
    """What this node tells a starting node has changed (`dkv_actors.core.cluster.discovery`).

    The gateway is created with the first of these messages. Each later one precedes the
    `AdminResponse` to the change that caused it, so an acknowledged change is already visible.

    Attributes:
        result: The result of the `join_info` operation.
        awaited_members: The members to which this node offers a restored state.
    """

    result: JoinInfoResult
    awaited_members: tuple[str, ...] = ()


class LeaderAlive(LocalMessage, frozen=True):
    """Sent at each heartbeat while this node is the leader or is in contact with the leader.

    Attributes:
        commit_index: The leader's commit index.
        lag: The number of committed entries that this node's state machine lacks.
        silence_ms: How long ago the leader last heard from this node.
        is_stalled: Whether a part of this node is making no progress.
    """

    commit_index: int
    lag: int = 0
    silence_ms: int = 0
    is_stalled: bool = False


# == Consensus → log ==============================================================================
class Persist(LocalMessage, frozen=True):
    """Write entries, term and vote to disk, and then send the frames that depend on them.

    Attributes:
        sequence: Numbers the writes, so that `Persisted` can refer to them.
        truncate_from: The first index to delete before appending, or 0 to delete nothing.
        entries: The entries to append.
        term: The current term.
        voted_for: The disk id of the candidate that received this node's vote in `term`.
        commit_index: The commit index, up to which the log actor may advance the watermark.
        send_after_sync: Votes, vote requests and acknowledgements. They promise durability, so
            only the log actor sends them, after the fsync.
        acknowledged: The members' `DiskAck`s if they have changed, and otherwise empty. They are
            stored with the next write of the watermark.
    """

    sequence: int
    truncate_from: int
    entries: tuple[Entry, ...]
    term: int
    voted_for: int
    commit_index: int
    send_after_sync: tuple[OutgoingFrame, ...]
    acknowledged: tuple[DiskAck, ...] = ()


class Fetch(LocalMessage, frozen=True):
    """Read the entries from index `first` to `last`: as many as fit in 4 MiB, but at least two.

    The leader may need the first entry only for `AppendEntries.prev_checksum`. The second one
    ensures that it also has an entry to send.
    """

    first: int
    last: int


class AdvanceBase(LocalMessage, frozen=True):
    """Compact the log by deleting all entries up to and including the index `through`."""

    through: int


class DeclareDataLost(LocalMessage, frozen=True):
    """Record in the watermark that acknowledged entries up to `index` are lost, then exit."""

    index: int
    message: str


# == Log → consensus ==============================================================================
class Persisted(LocalMessage, frozen=True):
    """Every `Persist` up to `sequence` is on disk. This is a leader's own acknowledgement.

    Attributes:
        sequence: The number of the last write.
        sync_us: How long the log's sync took, or 0 if the writes needed none.
    """

    sequence: int
    sync_us: int = 0


class Fetched(LocalMessage, frozen=True):
    """The response to a `Fetch`: consecutive entries, starting at index `first`."""

    first: int
    entries: tuple[Entry, ...]


class BaseAdvanced(LocalMessage, frozen=True):
    """The response to `AdvanceBase`: the log now holds only the entries after `base`."""

    base: LogPosition


class DiskSpaceChanged(LocalMessage, frozen=True):
    """A new measurement of the free disk space.

    Attributes:
        disk_pressure: How the free space compares with the thresholds.
        available_bytes: The space for further writes, once the applied entries are stored.
        applied_index: The entries through this index had been applied before the measurement.
    """

    disk_pressure: DiskPressure = DiskPressure.NONE
    available_bytes: int = INT_MAX
    applied_index: int = 0


# == Consensus → state machine ====================================================================
class Apply(LocalMessage, frozen=True):
    """Apply entries that are both committed and persisted in this node's own log.

    `times` has one item per entry. It is only used for `dkvctl tail`.
    """

    entries: tuple[Entry, ...]
    times: tuple[EntryTimes, ...] = ()


class CatchUpTo(LocalMessage, frozen=True):
    """Treat the permissions in the state as stale until `index` is applied.

    A node that replays its log passes through old permissions, which may allow what has since been
    forbidden (see `dkv_actors.core.cluster.access_catch_up`). INT_MAX means that the index is not
    known yet. Each message supersedes the previous one.
    """

    index: int


class MemberWatches(LocalMessage, frozen=True):
    """Send `Expedite` after each change in `ranges`. Supersedes the member's previous ranges."""

    member: str
    ranges: _SummaryRanges


class ReadChunk(LocalMessage, frozen=True):
    """Read snapshot chunks for `member`, until its window is full.

    `configuration` is the packed committed configuration. The other fields are copied from the
    member's `ChunkRequest`.
    """

    member: str
    configuration: bytes
    version_id: int
    copy_index: int
    record_offset: int
    checksum: bytes
    is_acknowledgement: bool = False


class TransferEnded(LocalMessage, frozen=True):
    """`member` needs no more snapshot chunks from this node, so nothing has to be kept for it."""

    member: str


# == State machine → consensus ====================================================================
class Durable(LocalMessage, frozen=True):
    """Sent after each commit of state.db.

    Attributes:
        index: The last entry that state.db contains. The log may be compacted up to here, and the
            state machine can accept more entries.
        compaction: Packed requests to compact the key history, if auto-compaction is due. Consensus
            appends them to the log only if this node is the leader.
    """

    index: int
    compaction: tuple[bytes, ...] = ()


class NextExpiry(LocalMessage, frozen=True):
    """When the next lease or session expires. Each message supersedes the previous one.

    Attributes:
        cluster_time_ms: The time of the next expiry, or 0 if there is none.
        applied_index: The last applied entry when that time was computed.
        has_leases: Whether any lease exists.
    """

    cluster_time_ms: int
    applied_index: int = 0
    has_leases: bool = False


class StateHashed(PeerMessage, frozen=True, tag=63):
    """The hash of this replica's state at `index`. Consensus forwards it to the leader."""

    index: Uint
    state_hash: Uint


class WatchHint(PeerMessage, frozen=True, tag=64):
    """The (start, end) pairs of key ranges that cover what this node's clients watch.

    Consensus forwards it to the leader (see `dkv_actors.core.cluster.watch_hints`). Each
    message supersedes the previous one.
    """

    ranges: _SummaryRanges


class Expedite(LocalMessage, frozen=True):
    """A client of `member` waits for a committed entry, so the leader must stop delaying it."""

    member: str


class ChunkRead(LocalMessage, frozen=True):
    """One response to a `ReadChunk`. Consensus sends the chunk to `member`.

    `configuration` is that of the request, and of any metadata in the chunk.
    """

    member: str
    configuration: bytes
    chunk: Chunk


class Installed(LocalMessage, frozen=True):
    """A snapshot was installed in state.db. The fields describe the last entry that it includes.

    The gateway also receives this message. Writes that it is waiting for may be part of the
    snapshot, in which case it will never receive `Applied` for them.

    If the log does not contain the snapshot's last entry, consensus forwards the message to the log
    actor, which restarts the log after that entry. `configuration` is packed.
    """

    index: int
    term: int
    checksum: bytes
    cluster_time_ms: int
    configuration: bytes


# == Gateway ↔ state machine ======================================================================
class ClusterIdAssigned(LocalMessage, frozen=True):
    """Gives the gateway the cluster id to report to clients, once that id is final."""

    cluster_id: bytes


class AccessChanged(LocalMessage, frozen=True):
    """The access rules, sent at startup and after each change.

    When an entry changes the rules, the gateway receives this message before that entry's
    `Applied`. The new rules are thus in force by the time the change is acknowledged. If the
    revoked certificates have changed, the gateway forwards the message to consensus.

    Attributes:
        access: The packed `Access`.
        is_current: False until the state machine has applied the index in `CatchUpTo`.
    """

    access: bytes
    is_current: bool = True


class Read(LocalMessage, frozen=True):
    """Execute reads once `index` is applied. The `ReadResponse`s may arrive in any order."""

    batch: int
    index: int
    reads: tuple[ClientRead, ...]


class CancelReads(LocalMessage, frozen=True):
    """Discard reads that nobody is waiting for any longer.

    Attributes:
        clients: The routing ids of connections whose reads are all cancelled.
        poll: The batch number of an `AwaitChanges` to cancel, or 0.
    """

    clients: frozenset[bytes] = frozenset()
    poll: int = 0


class AwaitChanges(LocalMessage, frozen=True):
    """A long poll for watch events. The state machine replies with a `ReadResponse`.

    Attributes:
        batch: The batch number.
        wait_ms: How long to wait for events before sending an empty response.
        read: The watch operation, packed like `ClientRead.ops`.
        caller: The identity whose permissions apply.
        ttl_ms: How long the client waits for the response.
    """

    batch: int
    wait_ms: int
    read: bytes
    caller: Caller
    ttl_ms: int


class WatchPush(LocalMessage, frozen=True):
    """A packed response to the `AwaitChanges` with these batch numbers, which stay pending."""

    batches: tuple[int, ...]
    response: bytes


class ReadResponse(LocalMessage, frozen=True):
    """The responses to some of the reads in a batch.

    Attributes:
        batch: The batch number.
        indexes: The positions of these reads in `Read.reads`.
        responses: One packed response per read, or none at all if the reads have timed out.
        applied_index: The last applied entry when the reads were executed.
        remaining_gets: If the last response covers only some `get` operations of its read, the
            number that remain. Their results follow in later messages.
    """

    batch: int
    indexes: tuple[int, ...]
    responses: tuple[bytes, ...]
    applied_index: int = 0
    remaining_gets: int = 0


class Applied(LocalMessage, frozen=True):
    """A batch that this node proposed has been applied.

    Attributes:
        batch: The batch number.
        responses: One packed response per request, in order.
        received_us: When the state machine received the committed entry, on the monotonic clock.
    """

    batch: int
    responses: tuple[bytes, ...]
    received_us: int = 0


class AwaitApplied(LocalMessage, frozen=True):
    """Reply with `AppliedUpTo` once `index` is applied. Supersedes any earlier such request."""

    index: int


class AppliedUpTo(LocalMessage, frozen=True):
    """The index of the last applied entry.

    The gateway gets it in response to `AwaitApplied`. Consensus gets it periodically, and so knows
    how far this node lags. So does the log actor, which then measures the disk space that is left.
    """

    index: int


class TailQuery(LocalMessage, frozen=True):
    """Describe recently applied entries, for the `tail` operation.

    Attributes:
        after: The index after which to start, or None for the last applied entry.
        limit: The maximum number of entries to examine.
        prefix: If not empty, select only commands on keys with this prefix.
        author: If not empty, select only commands of this principal.
        brief: Whether to omit the commands from the descriptions.
    """

    after: int | None
    limit: int
    prefix: bytes
    author: str
    brief: bool


class TailResponse(LocalMessage, frozen=True):
    """The response to a `TailQuery`.

    Attributes:
        items: The packed descriptions, as specified in docs/protocol.md.
        after: The last entry examined, after which the next query should start.
        first_index: The oldest entry that can still be described.
        applied_index: The last applied entry.
    """

    items: bytes
    after: int
    first_index: int
    applied_index: int


# == Node process ↔ actors ========================================================================
class Backpressure(LocalMessage, frozen=True):
    """Makes the state machine pause the reads of clients with too many unsent responses.

    Each message supersedes the previous one.

    Attributes:
        clients: The routing ids of the affected connections.
        principals: The principals whose connections are all affected.
        everyone: Whether all connections are affected.
    """

    clients: frozenset[bytes] = frozenset()
    principals: frozenset[str] = frozenset()
    everyone: bool = False

    def applies_to(self, client: bytes, principal: str) -> bool:
        """Return whether this client's reads must wait."""
        return self.everyone or client in self.clients or principal in self.principals


class StateCommitted(LocalMessage, frozen=True):
    """Notifies the state machine that a background commit of state.db has finished or failed."""


class StateCreated(LocalMessage, frozen=True):
    """Asks the runtime to hide a snapshot's new, long-lived objects from the garbage collector."""


class PeerList(LocalMessage, frozen=True):
    """The members' addresses and keys. Consensus sends them to the event loop and the gateway.

    Attributes:
        members: All known members.
        removed: The names of former members, which are notified of their removal if they connect.
        unconfirmed: Whether part of the list rests on the report of a single member. Such a list
            may be used to connect, but must not be stored or forwarded.
        keys: The public keys that each member may use, by name. A member has two while its key is
            being rotated.
    """

    members: tuple[MemberAddress, ...]
    removed: tuple[str, ...] = ()
    unconfirmed: bool = False
    keys: dict[str, tuple[bytes, ...]] = {}


class CertificatesLoaded(LocalMessage, frozen=True):
    """The public contents of the certificate files. Consensus forwards them to the gateway.

    All fields are empty without security.

    Attributes:
        nodes: The nodes' current certificates, followed by those that the trust file announces.
        server: The text of the certificate that the node presents to clients.
        client_authorities: The public keys of the CAs that may certify clients.
    """

    nodes: tuple[MemberCertificate, ...] = ()
    server: bytes = b""
    client_authorities: tuple[bytes, ...] = ()


class CollectStatus(LocalMessage, frozen=True):
    """Make the event loop reply to the gateway with `StatusCollected`.

    The loop reads each actor's `status()` itself, so it replies even while an actor is stuck.
    """


class StatusCollected(LocalMessage, frozen=True):
    """The node's status, which is newer than every message that the gateway has received before."""

    status: NodeStatus


class BootstrapBlocked(LocalMessage, frozen=True):
    """Tells the gateway why the bootstrap cannot finish. An empty reason withdraws the last one."""

    reason: str


class Probe(LocalMessage, frozen=True):
    """Make the gateway try a linearizable read for a health check. Supersedes earlier probes."""

    number: int


class CheckDisk(LocalMessage, frozen=True):
    """Make the log actor test its disk. An idle node would not notice a hung or full disk."""


class StallChanged(LocalMessage, frozen=True):
    """Notifies consensus that an essential component, such as the log, has stalled or recovered.

    `part` names the first stalled component, and is empty after recovery.
    """

    part: str


# The `reason` field of a log line. `make regenerate` copies these comments to the documentation.
Reason = Literal[
    "admin",  # an admin requested an access or membership change, a compaction or a snapshot
    "archived",  # data from an earlier membership was moved to the directory `former`
    "bootstrapping",  # bootstrap is waiting for the listed members, or one refuses this node
    "certificate",  # a certificate is expiring or unusable, or the clock is behind
    "client_certificate",  # the certificate of a connected client expires within 30 days
    "cluster_mismatch",  # a peer's initial members, token, CA or restore differ
    "connections_full",  # the connection limit is reached, so new clients are rejected
    "denied",  # a request was denied because of missing permissions or a revoked certificate
    "disk_low",  # the data directory's file system is nearly full, or full
    "disk_ok",  # there is enough free disk space again
    "disk_replaced",  # a member restarted with an empty or different data directory
    "disk_slow",  # this node's disk has delayed an election
    "disk_stalled",  # this node gave up leadership, because a component is stalled or far too slow
    "duplicate_process",  # two processes keep running as one member; one of them is a clone
    "election",  # this node starts an election; the message gives the cause
    "etcd",  # an event at the etcd port, such as its start, its exit or a security warning
    "evicted",  # the cluster no longer accepts this node's data, so the node restarts to rejoin
    "fatal",  # the process exited; in text logs, this line starts with `dkv:` instead
    "feature_level",  # the level rose, so nodes that lack its features are rejected
    "feature_level_capped",  # --feature-level-max caps the level, or was set after it rose
    "file_corrupt",  # a nonessential file was corrupt and has been renamed
    "input_backlog",  # a connection was closed because its backlog of unread input was too large
    "insecure",  # the node runs without certificates
    "joining",  # this node has joined the cluster, or is waiting to be added to it
    "leader",  # a new leader was elected, or this node lost contact with the leader
    "listening",  # the node is listening on its client and peer ports
    "local_settings",  # peer addresses cannot be saved, or local_settings.db was corrupt
    "member_update",  # the member list lacks this node's new addresses or key, or now has them
    "peer_version",  # a peer runs a version of dkv that cannot share a cluster with this one
    "quota",  # this node's data has reached --quota, or is below it again
    "reachable",  # a member is reachable again
    "ready",  # the node is serving clients
    "reload",  # certificates were reloaded, or the reload failed
    "removed",  # a member reports that this node was removed; a majority must confirm that
    "replicas_consistent",  # all voters have the same data again
    "replicas_diverged",  # the voters' data has diverged, and no copy has a majority
    "single_node_mode",  # this node would bootstrap a second cluster if it lost its data directory
    "slow_request",  # a request took longer than --slow-request-ms
    "snapshot_corrupt",  # an incoming snapshot was corrupt, so the transfer restarts
    "snapshot_expired",  # history was purged during a backup or a snapshot transfer
    "snapshot_no_space",  # there is not enough disk space for an incoming snapshot
    "stalled",  # a component of this node has made no progress for 3 seconds, or has recovered
    "stopped",  # the node has stopped
    "stopping",  # the node is shutting down
    "unavailable",  # the node has been unavailable for some time; the message gives the cause
    "unprotected",  # the operating system lacks a feature that dkv uses to protect the node
    "unreachable",  # a member is unreachable; the message gives the address and the cause
]


class LogLine(LocalMessage, frozen=True):
    """A line for the node's log output.

    Attributes:
        severity: "debug", "info", "warning" or "error".
        reason: A stable identifier for the kind of event.
        message: The text for the operator.
        request_id: The request that the line is about, if any.
    """

    severity: str
    reason: Reason
    message: str
    request_id: bytes = b""


class Stop(LocalMessage, frozen=True):
    """Accept no new work, finish pending work, close files, and reply with `Stopped`."""


class Stopped(LocalMessage, frozen=True):
    """The named actor has stopped."""

    actor: str


# == Consensus ↔ consensus on another node ========================================================
class Envelope(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The header of a peer frame, which identifies its sender and its receiver.

    Attributes:
        cluster_id: The sender's cluster.
        genesis_checksum: The checksum of the sender's first log entry.
        name: The sender's member name.
        disk_id: The sender's disk id.
        boot_id: The sender's boot id.
        to_disk_id: The receiver's disk id, or 0 if unknown.
        to_boot_id: The receiver's boot id, or 0 if unknown. A response uses the request's boot id.
        bootstrap_checksum: The checksum of the entry with the cluster's first Raft configuration,
            or NO_CHECKSUM if the sender has none.
    """

    cluster_id: bytes
    genesis_checksum: bytes
    name: str
    disk_id: Uint
    boot_id: Uint
    to_disk_id: Uint
    to_boot_id: Uint
    bootstrap_checksum: bytes


class Hello(PeerMessage, frozen=True, tag=90):
    """Announces the sender, whose disk id and boot id are in the envelope.

    It is also the reply to a frame that was addressed to another disk id or boot id.

    Attributes:
        index: The index of the newest configuration that the sender knows to be committed.
        members: That configuration's members. Only set in reply to a node that has an older
            configuration (see `dkv_actors.core.cluster.address_book`).
        peer_address: The sender's own peer address, which replaces any that it announced before.
        client_address: Likewise, the sender's own client address.
    """

    index: Uint = 0
    members: Array[IntroducedMember] = ()
    peer_address: str = ""
    client_address: str = ""


class ClusterMismatched(PeerMessage, frozen=True, tag=91):
    """This cluster's settings, sent to a node whose settings differ so that it can report how.

    Attributes:
        names: The initial members.
        token_check: A hash of the initial cluster token.
        domain_check: The first bytes of the trust domain.
    """

    names: Array[str]
    token_check: bytes
    domain_check: bytes


class DiskReplaced(PeerMessage, frozen=True, tag=92):
    """Notifies a node that the cluster knows its member name under a different disk id."""

    is_bootstrapped: bool


class Removed(PeerMessage, frozen=True, tag=93):
    """Notifies a node that the committed entry at `index` removed it from the cluster."""

    index: Uint


class PreVote(PeerMessage, frozen=True, tag=100):
    """Ask whether the receiver would vote for the sender in `term` (§9.6).

    Unlike a real election, this does not increase the term of either node.
    """

    term: Uint
    last_index: Uint
    last_term: Uint
    acknowledged: Array[DiskAck] = ()


class PreVoteResponse(PeerMessage, frozen=True, tag=101):
    """The response to a `PreVote` for `requested_term`. `term` is the voter's current term."""

    term: Uint
    requested_term: Uint
    granted: bool
    acknowledged: Array[DiskAck] = ()


class RequestVote(PeerMessage, frozen=True, tag=102):
    """Request a vote (§3.4). Sent only after the candidate's own term and vote are on disk.

    `transfer` marks a leadership transfer, which voters must not ignore even though they are in
    contact with a leader (§3.10).
    """

    term: Uint
    last_index: Uint
    last_term: Uint
    transfer: bool = False
    acknowledged: Array[DiskAck] = ()


class VoteResponse(PeerMessage, frozen=True, tag=103):
    """The response to a `RequestVote`. A granted vote is sent only after it is on disk."""

    term: Uint
    granted: bool


class AppendEntries(PeerMessage, frozen=True, tag=110):
    """Replicate entries or, without entries, probe whether the follower's log matches (§3.5).

    Attributes:
        term: The leader's term.
        prev_index: The index of the entry that precedes `entries`.
        prev_term: The term of that entry.
        prev_checksum: The checksum of that entry.
        entries: The entries to append.
        commit_index: The leader's commit index.
        match_index: The highest index that the follower has acknowledged. If its log is shorter, it
            has lost data. Acknowledgements from earlier terms count only for committed entries,
            because other entries may have been truncated since.
        min_match_index: The lowest match index of all members, which guides log compaction.
    """

    term: Uint
    prev_index: Uint
    prev_term: Uint
    prev_checksum: bytes
    entries: Array[ReplicatedEntry]
    commit_index: Uint
    match_index: Uint
    min_match_index: Uint


class AppendAccepted(PeerMessage, frozen=True, tag=111):
    """The follower has persisted the leader's log up to the entry with this index and checksum."""

    term: Uint
    index: Uint
    checksum: bytes


class AppendRejected(PeerMessage, frozen=True, tag=112):
    """The follower's log has no entry that matches `prev_index` and `prev_term`.

    The hint is the follower's last entry up to `prev_index` whose term is at most `prev_term`.
    With it, finding the common prefix of two logs takes one round trip per term (§3.5).
    """

    term: Uint
    prev_index: Uint
    last_index: Uint
    hint_term: Uint
    hint_index: Uint


class Heartbeat(PeerMessage, frozen=True, tag=113):
    """Asserts leadership. The indexes are as in `AppendEntries`.

    `round` numbers the heartbeats, so that responses can confirm the leader for ReadIndex. Only
    periodic heartbeats carry `acknowledged`; the extra heartbeats for reads do not. `silence_ms` is
    how long ago the leader last received a response from this member.
    """

    term: Uint
    round: Uint
    commit_index: Uint
    match_index: Uint
    min_match_index: Uint
    acknowledged: Array[DiskAck] = ()
    silence_ms: Uint = 0


class HeartbeatResponse(PeerMessage, frozen=True, tag=114):
    """The response to a `Heartbeat`. It never waits for the follower's disk.

    Attributes:
        term: The follower's term.
        round: The round of the heartbeat.
        disk_pressure: A `DiskPressure`, as an integer so that later releases can add values.
        feature_level: The highest feature level that the follower supports.
        version: The follower's dkv version.
        bootstraps_alone: Whether the follower would start a second cluster if it lost its data
            directory (see `dkv_actors.core.cluster.bootstrap_guard`).
        stalled: The follower's component that is making no progress, as in `StallChanged`.
        is_log_full: Whether the follower drops new entries until it has applied earlier ones.
    """

    term: Uint
    round: Uint
    disk_pressure: Uint
    feature_level: Uint = BOOTSTRAP_LEVEL
    version: str = ""
    bootstraps_alone: bool = False
    stalled: str = ""
    is_log_full: bool = False


class Commit(PeerMessage, frozen=True, tag=115):
    """Announces a new commit index.

    A follower with waiting clients receives it immediately. Other followers receive it only if no
    `AppendEntries` or `Heartbeat` has carried the index by the time that delayed updates are due.
    """

    term: Uint
    commit_index: Uint


class TimeoutNow(PeerMessage, frozen=True, tag=116):
    """Make an up-to-date voter start an election now, to transfer leadership to it (§3.10)."""

    term: Uint


class InstallSnapshot(PeerMessage, frozen=True, tag=130):
    """Make a follower start or resume pulling a snapshot with `ChunkRequest`s (§5.1).

    Attributes:
        term: The leader's term.
        base_index: The leader has deleted its entries up to here, and the follower lacks some.
        feature_level: The cluster's feature level, which the snapshot may require.
    """

    term: Uint
    base_index: Uint
    feature_level: Uint = BOOTSTRAP_LEVEL


class ChunkRequest(PeerMessage, frozen=True, tag=131):
    """Request the rest of a snapshot. Any sufficiently up-to-date member can respond.

    A snapshot consists of all key versions, followed by a point-in-time copy of the records.

    Attributes:
        version_id: The last key version received.
        copy_index: The log index at which the sender copied the records, once they are being sent.
        record_offset: The number of records received from that copy.
        checksum: The running checksum of everything received so far.
        is_acknowledgement: If true, the request only makes room in the sender's window. Otherwise
            the sender starts at this position, and takes any chunks in flight to be lost.
    """

    version_id: Uint
    copy_index: Uint
    record_offset: Uint
    checksum: bytes
    is_acknowledgement: bool = False


class Chunk(PeerMessage, frozen=True, tag=132):
    """A part of a snapshot. It needs no term, because all members apply the same entries.

    Attributes:
        version_id: The key version that precedes `versions`.
        record_offset: The number of records that precede `records`.
        checksum: The running checksum of the preceding chunks, extended by this one.
        versions: Packed key versions, in order.
        records: Sessions, leases and other records. Only set once all versions have been sent.
        meta: The state's packed metadata. Only set once all versions have been sent.
        has_more: Whether more records follow.
        purged_id: The sender's `State.purge_mark`. Chunks that differ in it do not fit together.
    """

    version_id: Uint
    record_offset: Uint
    checksum: bytes
    versions: bytes
    records: Array[SnapshotRecord]
    meta: bytes
    has_more: bool
    purged_id: Uint = 0

    @property
    def size(self) -> int:
        """The size of the content in bytes."""
        records_size = sum(len(packed) for _kind, _number, packed in self.records)
        return len(self.versions) + records_size + len(self.meta)


# The messages that other nodes may send, by tag. A frame with any other tag is dropped.
PEER_MESSAGE_TYPES = {cls.__struct_config__.tag: cls for cls in PeerMessage.__subclasses__()}

"""The golden log: entries with everything that a state machine may be given, and what came of them.

`records` makes the log of this release. `replay` applies a log and yields what comes of it today:
for each entry the state hash, and the answer to each request as [errors, revision, results].
"""

from collections.abc import Iterator
from typing import Any

from dkv.ids import ClusterSeed
from dkv.kv.apply import Applier, EntryResults
from dkv.kv.response import OperationFailure, unpack_response
from dkv.kv.state import State
from dkv.limits import SEQUENCE_WINDOW, SESSION_IDLE_MS, ClusterLimits
from dkv.messages.entries import (
    NO_CERTIFICATE,
    Caller,
    Entry,
    EntryKind,
    genesis,
    pack_batch,
    pack_bootstrapped,
    pack_request,
    pack_state_hash,
    read_genesis,
)
from dkv.packing import pack, unpack
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.raft.configuration import MemberRecord, pack_change, pack_members
from dkv.release import BOOTSTRAP_LEVEL, CURRENT_RELEASE, FEATURE_LEVEL_3, TXN_LEVEL
from tests.storage.golden import level_2
from tests.support.replica import Replica

LIMITS = ClusterLimits(
    key_bytes_max=24,
    value_bytes_max=64,
    session_ttl_ms=60_000,
    sessions_max=3,
    sessions_per_name_max=2,
    state_hash_entries=8,
)
MEMBERS = (MemberRecord("n1", 1), MemberRecord("n2", 2))
ADMIN = Caller("admin", True, 1, b"a" * 32)
WEB = Caller("web", False, 5, b"w" * 32)
OTHER = Caller("other", False, 5, b"o" * 32)
Outcome = tuple[str, list[Any]]  # of an entry: its state hash, and its answers


def records() -> list[dict[str, Any]]:
    """Return the log of this release, one record for each entry."""
    log = _Log()
    _begin(log)
    _write_keys(log)
    _refuse(log)
    _delete_ranges(log)
    _compact(log)
    _use_sessions(log)
    _lose_sessions(log)
    _raise_level(log)
    _use_level_2(log)
    _end(log)
    _own_leases(log)
    _grant(log)
    _revoke(log)
    _add_users(log)
    return log.records


def replay(log: list[dict[str, Any]], *, restarts: bool = False) -> Iterator[Outcome]:
    """Apply a log. With `restarts`, the state is saved, read again and compacted after each
    entry."""
    entries = [Entry(*unpack(bytes.fromhex(record["entry"]), use_list=False)) for record in log]
    replica = Replica(read_genesis(entries[0])[1])
    for entry in entries:
        outcome = _told(replica.state, Applier(replica.state).apply(entry))
        if restarts:
            replica.state.commit()
            replica = replica.restart()
            replica.run_compaction()
        yield outcome


def _told(state: State, results: EntryResults) -> Outcome:
    answers = [unpack_response(answer) for answer in results.responses]
    told = [[[*map(_error, a.errors)], a.revision, _listed(a.results)] for a in answers]
    return f"{state.state_hash:016x}", told


def _error(error: OperationFailure) -> list[Any]:
    return [*error[:3]] if error.txn_index is None else [*error[:3], error.txn_index]


def _listed(value: Any) -> Any:
    return [*map(_listed, value)] if isinstance(value, tuple) else value


class _Log:
    """The log as it grows, with a state machine that applies it."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []
        self.replica = Replica(LIMITS)
        self.agreed = (0, 0)  # the last state hash that replicas compare, and its index

    def apply_entry(self, about: str, kind: EntryKind, payload: bytes = b"") -> None:
        state = self.replica.state
        results = self.replica.apply_entry(kind, payload)
        tick = self.replica.cluster_time_ms
        entry = (state.applied_index, state.term, kind, tick, 1_000 + tick, payload, state.checksum)
        state_hash, answers = _told(state, results)
        record = {"about": about, "entry": pack(entry).hex(), "hash": state_hash}
        self.records.append(record | {"answers": answers})
        self.agreed = state.hash_to_compare() or self.agreed

    def write(self, about: str, *requests: bytes) -> list[Any]:
        """Add an entry with these requests, and return the results of the first one."""
        self.apply_entry(
            about, EntryKind.COMMANDS, pack_batch("n1", 7, len(self.records), requests)
        )
        results: list[Any] = self.records[-1]["answers"][0][2]
        return results

    def wait(self, ms: int) -> None:
        self.replica.cluster_time_ms += ms


def _request(
    *ops: RawOp,
    author: str = "anna",
    session: int = 0,
    first: int = 0,
    lowest: int | None = None,
    level: int = TXN_LEVEL,
) -> bytes:
    request = pack_request(author, session, first, first if lowest is None else lowest, ops)
    if level >= FEATURE_LEVEL_3 or not session:
        return request
    # A gateway of dkv 0.4 writes a short digest until it learns the cluster's level.
    author, session, first, lowest, digest, ops = unpack(request, use_list=False)
    return pack((author, session, first, lowest, int.from_bytes(digest[:7]), ops))


def _by(caller: Caller, *ops: RawOp, session: int = 0, first: int = 0) -> bytes:
    """Return a request of level 3, which says more of its caller than the name."""
    request = _request(
        *ops, author=caller.name, session=session, first=first, level=FEATURE_LEVEL_3
    )
    return pack((*unpack(request)[:6], caller[1:]))


def _put(key: bytes, value: bytes = b"v", expected: int | None = None) -> RawOp:
    return operation("put", key=key, value=value, expected=expected)


# -- what is in the log ----------------------------------------------------------------------------
def _begin(log: _Log) -> None:
    seed = ClusterSeed(b"", "golden", ("n1", "n2"))
    log.apply_entry(
        "the cluster's seed and limits", EntryKind.GENESIS, genesis(seed, LIMITS).payload
    )
    log.apply_entry("a leader begins", EntryKind.NOOP)
    log.apply_entry(
        "the first configuration", EntryKind.INITIAL_CONFIG, pack_members(m[:2] for m in MEMBERS)
    )
    log.apply_entry("clients are served", EntryKind.BOOTSTRAPPED)


def _write_keys(log: _Log) -> None:
    log.write(
        "new keys, an empty value, bytes that are no text", _request(_put(b"a"), _put(b"\xff", b""))
    )
    log.write("several requests", _request(_put(b"a", b"2")), _request(_put(b"b"), author="bert"))
    log.write("conditions that hold", _request(_put(b"a", b"3", 3), _put(b"c", b"1", 0)))
    log.write(
        "conditions that fail do not stop the others",
        _request(_put(b"a", b"4", 3), _put(b"a", b"4", 0), _put(b"no", b"4", 9), _put(b"d")),
    )
    delete = [operation("delete", key=key) for key in (b"a", b"a", b"never")]
    log.write("a key is deleted once", _request(*delete))
    log.write(
        "conditional deletes",
        _request(("delete", b"b", 1), ("delete", b"b", 4), ("delete", b"b", 0)),
    )
    log.write("a deleted key is created again", _request(_put(b"a", b"again", 0)))


def _refuse(log: _Log) -> None:
    log.write(
        "unsound operations among others",
        _request(
            _put(b"sound"),
            (),
            (7,),
            ("put", b"k"),
            ("put", "k", b"v"),
            ("put", b"", b"v"),
            ("put", b"k", b"v", -1),
            ("put", b"k" * 25, b""),
            ("put", b"k", b"v" * 65),
            ("put", b"k", b"v", None, 1),
            ("fly", b"k"),
            ("get", b"k"),
            _put(b"sound", b"2"),
        ),
    )


def _delete_ranges(log: _Log) -> None:
    log.write("keys of a range", _request(*[_put(b"r%d" % number) for number in range(5)]))
    log.write(
        "a range is deleted in parts",
        _request(*[operation("delete_range", start=b"r", end=b"s", limit=2)] * 4),
    )
    log.write("a range that ends before it begins", _request(("delete_range", b"s", b"r")))
    log.write("a range without limits", _request(_put(b"z"), ("delete_range", b"d")))


def _compact(log: _Log) -> None:
    log.write("history ends", _request(_put(b"a", b"5"), ("compact", 9)))
    log.write("a key that compaction forgot is created again", _request(_put(b"r1"), _put(b"b")))
    log.write(
        "compaction is refused or has nothing to do",
        _request(("compact", 3), ("compact", 1, 1), ("compact", 1_000)),
    )
    log.write("the newest revisions are kept", _request(("compact", None, 2), ("compact",)))


def _use_sessions(log: _Log) -> None:
    [[one, _ttl_ms]] = log.write("a session", _request(("open_session",)))
    ops = _put(b"s", b"1", 0), _put(b"s", b"2", 0)
    window = {"session": one, "lowest": 1}
    known = _request(*ops, first=3, **window)
    log.write("writes of a session, and their retry", known, known)
    log.write(
        "other writes under the same sequences, or more, or fewer",
        _request(*ops[::-1], first=3, **window),
        _request(*ops, ops[0], first=3, **window),
        _request(ops[0], first=3, **window),
    )
    log.write(
        "writes that overlap them",
        *[_request(*ops, first=first, **window) for first in (2, 4)],
        _request(_put(b"s"), first=4, **window),
    )
    log.write(
        "the writes around them, later ones first",
        *[_request(_put(b"s"), first=first, **window) for first in (5, 2, 1)],
    )
    log.write(
        "the end of the window, and what is beyond",
        *[_request(_put(b"s"), first=SEQUENCE_WINDOW + more, **window) for more in (0, 1)],
    )
    log.write(
        "settled sequences are stale, also that of a retry",
        _request(_put(b"s", b"3"), session=one, first=6),
        known,
    )
    log.write(
        "another's session, and one that never was",
        _request(_put(b"s"), author="bert", session=one, first=9),
        _request(("keep_alive", one), ("close_session", one), author="bert"),
        _request(_put(b"s"), session=99, first=1),
        _request(("keep_alive", 99), ("close_session", 99)),
    )


def _lose_sessions(log: _Log) -> None:
    log.write("as many sessions as a name may have", _request(*[("open_session",)] * 2))
    log.wait(SESSION_IDLE_MS)
    log.write("an idle session makes room", _request(("keep_alive", 1), ("open_session",)))
    log.write("a write in the lost one", _request(_put(b"s"), session=2, first=1))
    log.write("a session ends", _request(("close_session", 1), ("keep_alive", 1)))
    log.write("it is kept", _request(_put(b"kept"), session=3, first=1))
    log.wait(LIMITS.session_ttl_ms - 1)
    log.apply_entry("no session expires yet", EntryKind.EXPIRE)
    log.write("one is used in time", _request(("keep_alive", 3)))
    log.wait(LIMITS.session_ttl_ms)
    log.apply_entry("all sessions expire", EntryKind.EXPIRE)
    log.write("a retry after that", _request(_put(b"kept"), session=3, first=1))


def _set_level(log: _Log, level: int) -> None:
    log.apply_entry(
        f"the feature level {level}", EntryKind.CONFIG_CHANGE, pack_change(MEMBERS, (), level)
    )


def _raise_level(log: _Log) -> None:
    _set_level(log, BOOTSTRAP_LEVEL)
    log.write("operations of the next level", _request(*level_2.ONE_OF_EACH))
    log.write("history ends with a deletion", _request(("delete", b"kept"), ("compact",)))
    _set_level(log, TXN_LEVEL)
    log.write("history now begins a revision later", _request(("compact", 1), _put(b"kept")))


def _use_level_2(log: _Log) -> None:
    """The writes are in a session, so that the state hash covers their answers."""
    [[session, _ttl_ms]] = log.write("a session for level 2", _request(("open_session",)))
    known = _request(*level_2.ONE_OF_EACH, session=session, first=1)
    log.write("each new write, and its retry", known, known)
    for number, (about, step) in enumerate(level_2.STEPS.items(), 1):
        if isinstance(step, int):
            log.wait(step)
            log.apply_entry(about, EntryKind.EXPIRE)
        else:
            log.write(about, _request(*step, session=session, first=number * SEQUENCE_WINDOW))


def _end(log: _Log) -> None:
    [[session, _ttl_ms]] = log.write(
        "a session that sees the level rise", _request(("open_session",))
    )
    place = {"author": "anna", "session": session, "lowest": 1}
    log.write("a write with a short digest", _request(_put(b"s"), first=1, **place))
    for level in range(TXN_LEVEL, CURRENT_RELEASE.level + 1):
        _set_level(log, level)
    log.write(
        "writes and retries with digests of both widths",
        *[
            _request(_put(b"s", value), first=first, level=level, **place)
            for first in (1, 2)
            for value in (b"v", b"other")
            for level in (FEATURE_LEVEL_3, TXN_LEVEL)
        ],
    )
    log.apply_entry(
        "the nonce of a new cluster",
        EntryKind.BOOTSTRAPPED,
        pack_bootstrapped(CURRENT_RELEASE.level, b"a nonce."),
    )
    log.write("it chooses the ids of sessions", _request(("open_session",)))
    log.apply_entry(
        "replicas compare their states", EntryKind.STATE_HASH, pack_state_hash(*log.agreed)
    )
    log.write("a write after the comparison", _request(_put(b"a", b"last")))


def _own_leases(log: _Log) -> None:
    leased = operation("put", key=b"w/l", value=b"1", lease=70)
    uses = leased, ("renew", 70), ("copy", b"w/", b"o/", True), ("revoke", 70)
    log.write("a lease has an owner", _by(WEB, ("grant", 70, 9_000), leased, ("renew", 70)))
    log.write("another name may not use it", _by(OTHER, *uses))
    kept = operation("put", key=b"w/l", value=b"2", keep_lease=True)
    log.write("but it may keep it", _by(OTHER, kept, ("add", b"w/l")))
    log.write("an admin may use it", _by(ADMIN, *uses))


def _grant(log: _Log) -> None:
    write = ("access_grant", "web", b"w/", True)
    read = ("access_grant", "web", b"c/")
    log.write("grants, one twice, one to no name", _by(ADMIN, write, read, read, (read[0], "a b")))
    log.write(
        "writes inside and outside of the grants",
        _by(
            WEB,
            *[_put(key) for key in (b"w/a", b"c/a", b"x")],
            *[("delete_range", b"w/b", end) for end in (b"w0", b"w1", b"")],
            *[("copy", b"c/", b"w/c/", move) for move in (False, True)],
            ("txn", pack(((("version", "=", 0, b"c/a"),), (_put(b"w/t"),), ()))),
            ("txn", pack(((("version", "=", 0, b"x"),), (), ()))),
            ("txn", pack(((), (), (("txn", pack(((), (("get", b"x"),), ()))),)))),
        ),
    )
    [[session, _ttl_ms]] = log.write("a restricted session", _by(WEB, ("open_session",)))
    known = _by(WEB, _put(b"w/a"), _put(b"x"), session=session, first=1)
    remove = ("access_remove", *write[1:])
    log.write("a retry after its grant was removed", known, _by(ADMIN, remove, remove), known)
    tries = _by(WEB, _put(b"w/a"), ("grant", 71, 9_000)), _by(OTHER, _put(b"w/a"))
    for about, change in {
        "a name without its last grant has nothing": ("access_remove", "web"),
        "a name that is forgotten has its role": ("access_forget", "web"),
        "grants are required": ("access_require", True),
        "grants are no longer required": ("access_require", False),
    }.items():
        log.write(about, _by(ADMIN, change, change), *tries)


def _add_users(log: _Log) -> None:
    add = ("access_user", "pg", "writer", "hash")
    user = Caller("pg", False, 1, b"", "writer")
    put = _by(user, _put(b"pg"))
    log.write("a user writes once it exists", put, _by(ADMIN, add, add, ("begin",)), put)
    password_id = log.replica.state.access.users["pg"].password_id
    store = ("access_token_key", "pg", password_id, b"k" * 32)
    stale = ("access_token_key", "pg", bytes(32), b"k" * 32)
    log.write(
        "only a port stores a token key", _by(ADMIN, store), _by(NO_CERTIFICATE, store, stale)
    )
    logins = [_by(user._replace(key=each), _put(b"pg")) for each in (password_id, bytes(32))]
    log.write("only the current password writes", *logins)
    log.write("not with another role", _by(ADMIN, (*add[:2], "reader"), (*add[:2], "x")), put)
    log.write("a user is removed", _by(ADMIN, add[:2], add[:2]))


def _revoke(log: _Log) -> None:
    revoke = ("access_revoke", "web", WEB.serial, 1, WEB.key)
    renewed = WEB._replace(serial=6)
    anew = WEB._replace(serial=6, key=b"n" * 32)
    callers = WEB, renewed, anew._replace(serial=4), anew, OTHER
    tries = [_by(caller, _put(b"w/a")) for caller in callers]
    log.write("a revocation is of a key, and of older serials", _by(ADMIN, revoke, revoke), *tries)
    log.write("one that has ended is dropped", _by(ADMIN, ("access_revoke", "x", 9_000, 9)), *tries)
    delete = ("access_unrevoke", "x", 9_000, ADMIN.name)
    newer = ADMIN._replace(serial=2**62)
    log.write(
        "only a newer certificate deletes one", _by(ADMIN, delete), _by(newer, delete, delete)
    )

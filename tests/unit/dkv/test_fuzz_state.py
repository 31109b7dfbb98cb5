"""Fuzzing a state with history: transactions, leases, tokens and cursors, sound and damaged.

Two replicas get the same operations. Only one restarts and deletes compacted versions; both must
answer alike.
"""

from random import Random
from typing import Any

import pytest

from dkv.errors import Code
from dkv.kv.reads.txn import FILL
from dkv.kv.response import unpack_response
from dkv.kv.sessions import CachedResponse
from dkv.limits import INT_MAX, MAX_TXN_LIST_LENGTH, SEQUENCE_WINDOW, ClusterLimits
from dkv.messages.codec import max_peer_frame_bytes
from dkv.messages.entries import (
    Caller,
    EntryKind,
    compute_digest,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.messages.messages import CHUNK_BYTES, AwaitChanges
from dkv.packing import pack
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import named_arguments, operation
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.watches import Watches
from tests.support.random_operations import WRITES, RandomOperations
from tests.support.replica import Replica, SteppedRead
from tests.support.sizes import IS_LONG

SEEDS = 100 if IS_LONG else 2
STEPS = 2_000
READS = ("get", "list", "read", "watch", "history", "leases")
TOKEN_PLACES = {"list": 2, "watch": 1, "history": 1, "leases": 1}  # in the result


def opened(limits: ClusterLimits | None = None) -> Replica:
    replica = Replica(limits)
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
    return replica


def write(replica: Replica, op: RawOp) -> bytes:
    batch = pack_batch("n1", 1, 1, (pack_request("anna", 0, 0, 0, (op,)),))
    return replica.apply_entry(EntryKind.COMMANDS, batch).responses[0]


def read(replica: Replica, op: RawOp) -> bytes:
    if op[0] != "watch":
        reading = SteppedRead(replica.state, (op,))
        return next(filter(None, (reading.step() for _ in range(1_000))))
    replica.state.stop_recording()
    runner = JobRunner(replica.state)
    Watches(runner).add(AwaitChanges(1, 0, pack((op,)), Caller(""), 60_000))
    while not runner.out:
        runner.run()
    return runner.out[0][1].responses[0]


def without_pages(value: Any) -> Any:
    """Remove page tokens: one may name a deleted key that another replica has forgotten."""
    if isinstance(value, tuple):
        return tuple(map(without_pages, value))
    return b"" if isinstance(value, bytes) and value[:1] in (b"\x92", b"\x93") else value


class Fuzzer(RandomOperations):
    def __init__(self, seed: int) -> None:
        super().__init__(Random(seed), lambda: self.one.state.revision)
        limits = ClusterLimits(key_bytes_max=22, value_bytes_max=19)
        self.one = opened(limits)
        self.other = opened(limits)
        self.outcome = write(self.one, ("add", b"a"))  # of the last write that was done
        write(self.other, ("add", b"a"))
        self.next_page: RawOp = ("list",)  # the last read that returned a token, with that token
        self.reached: set[str] = set()

    def step(self) -> None:
        self._write(self.op(WRITES))
        self._read(self.op(READS))
        self._read(self.next_page)
        if self.rng.random() < 0.05:
            self._write(("compact", None, self.rng.randrange(15)))
            for replica in (self.one, self.other):
                replica.cluster_time_ms += 900
                replica.apply_entry(EntryKind.EXPIRE)
            self.other.run_compaction()
            self.other.state.commit()
            self.other = self.other.restart()
        state = self.one.state
        assert state.state_hash == self.other.state.state_hash
        assert {*state.leased_keys.lease_by_key.values()} <= state.leases.by_id.keys()

    def _write(self, op: RawOp) -> None:
        answer = write(self.one, op)
        assert write(self.other, op) == answer, op
        if self._note(op, answer) is None:
            return
        if op[0] == "txn":
            assert self._read_both((FILL, op[1], answer)), op
            # A client that finds two requests with one digest gets the answer of another write.
            self._read_both((FILL, op[1], self.outcome))
        self.outcome = answer

    def _read(self, op: RawOp) -> None:
        try:
            self.one.state.validator.check(op)
        except InvalidRequestError:
            return
        result = self._read_both(op)
        name = op[0]
        if result and op is self.next_page:
            self.reached.add(f"{name} continued")
        if result and name in TOKEN_PLACES and result[TOKEN_PLACES[name]]:
            token = result[TOKEN_PLACES[name]]
            self.tokens[name].append(token)
            token = self.maybe_corrupt(token, 0.3)
            more = {"cursor": token, "revision": 0} if name == "watch" else {"token": token}
            self.next_page = operation(name, **named_arguments(op) | more)

    def _read_both(self, op: RawOp) -> Any:
        answers = read(self.one, op), read(self.other, op)
        result, other = (self._note(op, answer) for answer in answers)
        is_same = without_pages(unpack_response(answers[0])) == without_pages(
            unpack_response(answers[1])
        )
        # A replica that still has a key's tombstone knows that its watch has missed nothing.
        assert is_same or (op[0] == "watch" and not other and not result[0]), op
        return result

    def _note(self, op: RawOp, packed: bytes) -> Any:
        errors, _revision, (result,) = unpack_response(packed)
        self.reached.add(Code(errors[0].code).name if errors else op[0])
        return result


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.scalable
def test_replicas_answer_any_operations_alike(seed: int) -> None:
    fuzzer = Fuzzer(seed)
    for _ in range(STEPS):
        fuzzer.step()
    wanted = {
        *WRITES,
        *READS,
        "watch continued",
        "list continued",
        "history continued",
        "COMPACTED",
        "INVALID",
        "SEQUENCE_REUSED",
    }
    assert wanted - fuzzer.reached == set()


def test_the_largest_session_fits_into_a_chunk_of_a_snapshot() -> None:
    """Otherwise no member could receive the state while this session exists."""
    replica = opened()
    number = replica.session()
    adds = [("add", b"%d" % n, INT_MAX) for n in range(255)]
    inner = pack(((), adds[:MAX_TXN_LIST_LENGTH], ()))
    answer = write(replica, ("txn", pack(((), [*adds[MAX_TXN_LIST_LENGTH:], ("txn", inner)], ()))))
    assert not unpack_response(answer).errors
    session = replica.state.sessions.use(number, "anna", 0)
    assert not isinstance(session, Code)
    for first in range(INT_MAX - SEQUENCE_WINDOW, INT_MAX):
        session.add(CachedResponse(first, 1, compute_digest(b""), answer))
    versions = CHUNK_BYTES + replica.limits.value_bytes_max
    assert versions + len(session.pack()) < max_peer_frame_bytes(replica.limits)

"""Protocol-level clients for the randomized simulation, which record a history of operations.

They retry like the client library, on random nodes, with or without a session. A client's workers
share its session and run concurrently, so requests of one session can overtake each other. Some
requests contain several operations, and are retried as a whole.

A session numbers a client's writes, so that the cluster can deduplicate retries. `world` is the
simulated cluster.
"""

from random import Random

from dkv._limits import MS, SECOND
from dkv._protocol.ops import Put, named_arguments, operation
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import RawOp
from dkv_services.check.linearizability import RecordedOp
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.randomized.history_check import ClientHistory, SerializableRead
from tests.support.simulator.world import World

ATTEMPT_TIMEOUT_MS = 700
PREFIX = b"k/"
_WRITES = ("put", "delete")
_FINAL_ERRORS = ("condition_failed", "quota_exceeded")  # These are results of a single operation.
_BATCH_SIZES = (1, 1, 1, 2, 4)  # Operations per request.


class Session:
    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self.last_sequence = 0
        self.pending: set[int] = set()  # The first sequence number of each pending request.

    def allocate(self, count: int) -> int:
        """Allocate `count` sequence numbers, and return the first."""
        first = self.last_sequence + 1
        self.last_sequence += count
        self.pending.add(first)
        return first


class Client:
    def __init__(
        self,
        world: World,
        history: ClientHistory,
        number: int,
        rng: Random,
        compacts: bool = False,
    ) -> None:
        self.world = world
        self.history = history
        self.number = number
        self.rng = rng
        self.nodes = world.names
        self.uses_session = rng.random() < 0.75
        self.session: Session | None = None
        self.is_opening_session = False
        self.stopping = False
        # The probability that a request or a response is lost.
        self.loss_rate = rng.choice((0.0, 0.0, 0.02, 0.08))
        self.pause_ms = rng.choice((80, 300, 400, 500, 600))
        self.keys = [PREFIX + b"%d" % i for i in range(rng.choice((2, 6, 12)))]
        self.mod_revisions: dict[bytes, int] = {}  # The last observed revision of each key.
        # A separate generator keeps compaction from shifting the other random choices.
        # The label in the seed is arbitrary, but changing it would alter every recorded run.
        self.compaction_rng = Random(f"historian {number} {rng.random()}") if compacts else None
        self.workers = [Worker(self, i) for i in range(rng.choice((1, 2, 3)))]

    def start(self) -> None:
        for worker in self.workers:
            worker.schedule_next()

    @property
    def is_idle(self) -> bool:
        return all(worker.call is None for worker in self.workers)


class Call:
    """A request and its retry state."""

    def __init__(self, ops: tuple[RawOp, ...], deadline_us: int) -> None:
        self.ops = ops
        self.op = ops[0][0]
        self.deadline_us = deadline_us
        self.started_us = 0  # The time of a write's first attempt, or of a read's latest attempt.
        self.session: Session | None = None
        self.first = 0  # The sequence number of the first write.
        self.may_have_applied = False
        self.attempt = 0

    @property
    def is_read(self) -> bool:
        return self.op in ("get", "list")

    def header(self) -> dict[str, int]:
        header = {"ttl_ms": ATTEMPT_TIMEOUT_MS}
        if self.session:
            # The cluster may discard its cached responses below the lowest pending sequence number.
            lowest = min(self.session.pending)
            header |= {
                "session": self.session.id,
                "first_sequence": self.first,
                "lowest_sequence": lowest,
            }
        return header


class Worker:
    def __init__(self, client: Client, number: int) -> None:
        self.client = client
        self.number = number
        self.world = client.world
        self.rng = client.rng
        self.call: Call | None = None
        self._value_count = 0

    def schedule_next(self) -> None:
        pause = self.rng.randint(1, self.client.pause_ms)
        if self.rng.random() < 0.002:
            pause += 12_000  # Long enough for a session with a short TTL to expire.
        self.world.after(pause * MS, self._start_next)

    def _start_next(self) -> None:
        client = self.client
        if client.stopping:
            return
        if client.uses_session and client.session is None:
            if client.is_opening_session:
                self.schedule_next()
                return
            client.is_opening_session = True
            self._start((operation("open_session"),))
            return
        self._start(self._generate_ops())

    def _start(self, ops: tuple[RawOp, ...]) -> None:
        timeout_us = self.rng.choice((1_500, 4_000, 8_000)) * MS
        call = Call(ops, self.world.now_us + timeout_us)
        self.call = call
        client = self.client
        if client.session and call.op in _WRITES:
            call.session = client.session
            call.first = client.session.allocate(len(ops))
        elif call.op == "close_session":
            client.session = None
        call.started_us = self.world.now_us
        self._attempt(call)

    # -- workload ----------------------------------------------------------------------------------
    def _generate_ops(self) -> tuple[RawOp, ...]:
        rng = self.rng
        client = self.client
        compaction_rng = client.compaction_rng
        if compaction_rng and compaction_rng.random() < 0.04:
            return (operation("compact", keep=compaction_rng.choice((0, 0, 3, 30))),)
        roll = rng.random()
        serializable = rng.random() < 0.25
        if roll < 0.34:
            keys = [rng.choice(client.keys) for _ in range(rng.choice(_BATCH_SIZES))]
            return tuple(operation("get", key=key, serializable=serializable) for key in keys)
        if roll < 0.40:
            limit = rng.choice((1_000, 1_000, 3))
            end = end_of_prefix(PREFIX)
            fields = {"start": PREFIX, "end": end, "limit": limit, "serializable": serializable}
            return (operation("list", **fields),)
        if roll < 0.41 and client.session and not client.session.pending:
            return (operation("close_session", session=client.session.id),)
        return tuple(self._generate_write() for _ in range(rng.choice(_BATCH_SIZES)))

    def _generate_write(self) -> RawOp:
        rng = self.rng
        key = rng.choice(self.client.keys)
        if rng.random() < 0.15:
            return operation("delete", key=key, expected=self._maybe_expected_revision(key, 0.3))
        self._value_count += 1
        value = b"%d.%d.%d" % (self.client.number, self.number, self._value_count)
        if rng.random() < 0.02:
            value += b"." * rng.choice((1_000, 20_000))
        return operation(
            "put", key=key, value=value, expected=self._maybe_expected_revision(key, 0.4)
        )

    def _maybe_expected_revision(self, key: bytes, chance: float) -> int | None:
        return self.client.mod_revisions.get(key, 0) if self.rng.random() < chance else None

    # -- attempts ----------------------------------------------------------------------------------
    def _attempt(self, call: Call) -> None:
        call.attempt += 1
        attempt = call.attempt
        if call.is_read:
            call.started_us = self.world.now_us
        node = self.rng.choice(self.client.nodes)
        is_request_lost, is_response_lost = (
            self.rng.random() < self.client.loss_rate for _ in range(2)
        )

        def on_outcomes(outcomes: list[Outcome]) -> None:
            if self.call is call and call.attempt == attempt:
                call.attempt += 1  # Ignore any later response to this attempt.
                self._handle_outcomes(call, outcomes)

        if not is_request_lost:
            request_id = self.world.send(node, *call.ops, **call.header())
            if not is_response_lost:
                self.world.on_outcomes(request_id, len(call.ops), on_outcomes)
        self.world.after((ATTEMPT_TIMEOUT_MS + 200) * MS, lambda: on_outcomes([]))

    def _handle_outcomes(self, call: Call, outcomes: list[Outcome]) -> None:
        """Complete or retry the call. `outcomes` is empty after a timeout."""
        if outcomes and all(outcome.ok or outcome.code in _FINAL_ERRORS for outcome in outcomes):
            self._finish(call)
            self._record_results(call, outcomes)
            return
        # `applied` is "no" only if the operation certainly had no effect.
        call.may_have_applied |= (
            not all(outcome.applied == "no" for outcome in outcomes) or not outcomes
        )
        # Without a session, retrying a write could execute it twice.
        is_retry_unsafe = not call.session and not call.is_read and call.may_have_applied
        session_lost = any(
            outcome.code in ("session_lost", "stale_sequence") for outcome in outcomes
        )
        if is_retry_unsafe or session_lost or self.world.now_us >= call.deadline_us:
            self._finish(call)
            self._give_up(call, session_lost)
        else:
            self.world.after(self.rng.randint(5, 80) * MS, lambda: self._attempt(call))

    def _finish(self, call: Call) -> None:
        self.call = None
        if call.session:
            call.session.pending.discard(call.first)
        # The quota may be reached in the middle of a request.
        if call.op in _WRITES and not self.client.history.may_reach_quota:
            puts = [Put.from_wire(op) for op in call.ops if op[0] == "put"]
            # The unconditional puts of one request must be applied either all or not at all.
            values = [put.value for put in puts if put.expected is None]
            self.client.history.atomic_batches.append(values)
        self.schedule_next()

    def _give_up(self, call: Call, session_lost: bool) -> None:
        if session_lost and self.client.session is call.session:
            self.client.session = None
        if call.op == "open_session":
            self.client.is_opening_session = False
        for op in call.ops if call.op in _WRITES else ():
            if call.may_have_applied:
                self.client.history.record(self._build_record(call, op))
            elif op[0] == "put":
                self.client.history.rejected_values.add(Put.from_wire(op).value)

    # -- results ---------------------------------------------------------------------------------
    def _record_results(self, call: Call, outcomes: list[Outcome]) -> None:
        match call.op:
            case "open_session":
                self.client.is_opening_session = False
                session_id, _ttl_ms = outcomes[0].result
                self.client.session = Session(session_id)
            case "close_session":
                pass
            case "compact":
                self.client.history.compactions += 1
                self.client.history.completed += 1
            case "list":
                self._record_page(call, outcomes[0])
            case "get":
                for op, outcome in zip(call.ops, outcomes, strict=True):
                    value, revision, *_rest = outcome.result or (None, 0)
                    self._record_read(
                        call, named_arguments(op)["key"], value, revision, outcome.revision
                    )
            case _:
                self._record_writes(call, outcomes)

    def _record_writes(self, call: Call, outcomes: list[Outcome]) -> None:
        """Record each write of a request."""
        # The response has only the final revision, so derive the earlier ones in reverse order.
        store_revision = outcomes[-1].revision
        for op, outcome in reversed([*zip(call.ops, outcomes, strict=True)]):
            if outcome.code == "quota_exceeded":
                self.client.history.rejected_values.add(Put.from_wire(op).value)
                continue
            record = self._build_record(call, op, store_revision)
            if not outcome.ok:
                assert outcome.error is not None
                mod_revision = outcome.error["mod_revision"]
                record = record._replace(ok=False, revision=mod_revision)
                if op[0] == "put":
                    self.client.history.rejected_values.add(Put.from_wire(op).value)
            elif outcome.result:
                record = record._replace(revision=outcome.result)
                store_revision = outcome.result - 1
            if op[0] == "delete" and outcome.ok:
                record = record._replace(found=outcome.result > 0)
            self.client.history.record(record)
        for op, outcome in zip(call.ops, outcomes, strict=True):
            if outcome.code == "quota_exceeded":
                continue
            if outcome.error is not None:
                self.client.mod_revisions[named_arguments(op)["key"]] = outcome.error[
                    "mod_revision"
                ]
            else:
                self.client.mod_revisions[named_arguments(op)["key"]] = (
                    outcome.result if op[0] == "put" else 0
                )

    def _build_record(self, call: Call, op: RawOp, store_revision: int | None = None) -> RecordedOp:
        """Build a history record. Without `store_revision`, the outcome is unknown."""
        fields = named_arguments(op)
        expected = fields["expected"]
        # "cap" (compare-and-put) is a put that is conditional on the key's revision.
        return RecordedOp(
            "cap" if op[0] == "put" and expected is not None else op[0],
            fields["key"],
            call.started_us,
            None if store_revision is None else self.world.now_us,
            value=fields.get("value"),
            expected=expected,
            store_revision=store_revision,
            client=f"{self.client.number}.{self.number}",
        )

    def _record_read(
        self, call: Call, key: bytes, value: bytes | None, revision: int, store_revision: int
    ) -> None:
        self.client.mod_revisions[key] = revision
        if named_arguments(call.ops[0])["serializable"]:
            self.client.history.completed += 1
            self.client.history.serializable_reads.append(
                SerializableRead(key, value, revision, store_revision)
            )
            return
        self.client.history.record(
            RecordedOp(
                "get",
                key,
                call.started_us,
                self.world.now_us,
                read_value=value,
                revision=revision,
                store_revision=store_revision,
                client=f"{self.client.number}.{self.number}",
            )
        )

    def _record_page(self, call: Call, reply: Outcome) -> None:
        """Record a page as a read of every key in its range, including the absent ones."""
        items, _count, token = reply.result
        rows = {key: (value, mod_revision) for key, value, mod_revision, *_ in items}
        keys = sorted({*rows, *self.client.keys})
        last_key = items[-1][0] if token else b"\xff"
        completed_before = self.client.history.completed
        for key in [k for k in keys if k <= last_key]:
            self._record_read(call, key, *rows.get(key, (None, 0)), reply.revision)
        # The whole page counts as one completed operation.
        self.client.history.completed = completed_before + 1
        if token:
            self._read_next_page(named_arguments(call.ops[0]), token, last_key)

    def _read_next_page(self, fields: dict[str, object], token: bytes, after: bytes) -> None:
        """Read the next page of a listing.

        All pages show the revision of the first page, unless a compaction aborts the listing, so
        later pages are recorded as serializable reads.
        """
        client = self.client

        def on_page(outcomes: list[Outcome]) -> None:
            (page,) = outcomes
            if page.code == "compacted":
                client.history.aborted_listings += 1
            if not page.ok:
                return
            items, _count, next_token = page.result
            rows = {key: (value, mod_revision) for key, value, mod_revision, *_ in items}
            assert all(key > after for key in rows), (after, rows)
            last_key = max(rows) if next_token else b"\xff"
            for key in sorted({*rows, *client.keys}):
                if after < key <= last_key:
                    read = SerializableRead(key, *rows.get(key, (None, 0)), page.revision)
                    client.history.serializable_reads.append(read)
            if next_token:
                self._read_next_page(fields, next_token, last_key)

        def request_page() -> None:
            op = operation("list", **{**fields, "token": token})
            self.world.on_outcomes(self.world.send(self.rng.choice(client.nodes), op), 1, on_page)

        # Wait, so that a compaction can happen between the pages.
        if client.compaction_rng:
            self.world.after(client.compaction_rng.randint(1, 900) * MS, request_page)
        else:
            request_page()


def max_call_duration_us() -> int:
    """Return an upper bound on the duration of a call, including its retries."""
    return 8 * SECOND + (ATTEMPT_TIMEOUT_MS + 300) * MS

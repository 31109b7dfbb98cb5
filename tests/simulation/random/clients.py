"""Clients of the random simulation. They behave as a library does, use any node, and work with or
without a session.

A client has one session and several workers. Each sends one message after another, so the messages
of a session can overtake each other. A message has several writes or gets now and then, and is
repeated whole.
"""

from random import Random

from dkv.limits import MS, SECOND
from dkv.linearizability import Operation
from dkv.protocol.ops import named_arguments, operation
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import RawOp
from tests.simulation.random.history_check import ClientHistory, SerializableRead
from tests.support.outcome import Outcome
from tests.support.simulator.world import World

TRY_MS = 700
PREFIX = b"k/"
_WRITES = ("put", "delete")
_GATHERED = (1, 1, 1, 2, 4)  # operations in a message


class Session:
    def __init__(self, number: int) -> None:
        self.number = number
        self.given = 0
        self.open: set[int] = set()  # first sequences of the messages without an answer

    def next(self, count: int) -> int:
        first = self.given + 1
        self.given += count
        self.open.add(first)
        return first


class Client:
    def __init__(
        self,
        world: World,
        history: ClientHistory,
        number: int,
        dice: Random,
        compacts: bool = False,
    ) -> None:
        self.world = world
        self.history = history
        self.number = number
        self.dice = dice
        self.nodes = world.names
        self.keeps_session = dice.random() < 0.75
        self.session: Session | None = None
        self.opening = False
        self.stopping = False
        self.lossy = dice.choice((0.0, 0.0, 0.02, 0.08))  # share of lost requests, and of answers
        self.pause_ms = dice.choice((80, 300, 400, 500, 600))
        self.keys = [PREFIX + b"%d" % i for i in range(dice.choice((2, 6, 12)))]
        self.seen: dict[bytes, int] = {}  # the revision at which a key was last seen
        # A `Random` of its own, so that seeds without compaction stay as they were before it.
        self.historian = Random(f"historian {number} {dice.random()}") if compacts else None
        self.workers = [Worker(self, i) for i in range(dice.choice((1, 2, 3)))]

    def start(self) -> None:
        for worker in self.workers:
            worker.rest()

    @property
    def is_idle(self) -> bool:
        return all(worker.call is None for worker in self.workers)


class Call:
    """A message, until it is settled. `maybe`: an attempt may have been executed."""

    def __init__(self, ops: tuple[RawOp, ...], deadline_us: int) -> None:
        self.ops = ops
        self.op = ops[0][0]
        self.deadline_us = deadline_us
        self.began_us = 0  # for writes their first attempt, for reads their last
        self.session: Session | None = None
        self.first = 0
        self.maybe = False
        self.attempt = 0

    @property
    def is_read(self) -> bool:
        return self.op in ("get", "list")

    def header(self) -> dict[str, int]:
        header = {"ttl_ms": TRY_MS}
        if self.session:
            lowest = min(self.session.open)
            header |= {"session": self.session.number, "first": self.first, "lowest": lowest}
        return header


class Worker:
    def __init__(self, client: Client, number: int) -> None:
        self.client = client
        self.number = number
        self.world = client.world
        self.dice = client.dice
        self.call: Call | None = None
        self._values = 0

    def rest(self) -> None:
        pause = self.dice.randint(1, self.client.pause_ms)
        if self.dice.random() < 0.002:
            pause += 12_000  # long enough to lose a short session
        self.world.after(pause * MS, self._begin)

    def _begin(self) -> None:
        client = self.client
        if client.stopping:
            return
        if client.keeps_session and client.session is None:
            if client.opening:
                self.rest()
                return
            client.opening = True
            self._start((operation("open_session"),))
            return
        self._start(self._draw())

    def _start(self, ops: tuple[RawOp, ...]) -> None:
        patience = self.dice.choice((1_500, 4_000, 8_000)) * MS
        call = self.call = Call(ops, self.world.now_us + patience)
        client = self.client
        if client.session and call.op in _WRITES:
            call.session = client.session
            call.first = client.session.next(len(ops))
        elif call.op == "close_session":
            client.session = None
        call.began_us = self.world.now_us
        self._try(call)

    # -- what to do ------------------------------------------------------------------------------
    def _draw(self) -> tuple[RawOp, ...]:
        dice = self.dice
        client = self.client
        historian = client.historian
        if historian and historian.random() < 0.04:
            return (operation("compact", keep=historian.choice((0, 0, 3, 30))),)
        pick = dice.random()
        serializable = dice.random() < 0.25
        if pick < 0.34:
            keys = [dice.choice(client.keys) for _ in range(dice.choice(_GATHERED))]
            return tuple(operation("get", key=key, serializable=serializable) for key in keys)
        if pick < 0.40:
            limit = dice.choice((1_000, 1_000, 3))
            end = end_of_prefix(PREFIX)
            fields = {"start": PREFIX, "end": end, "limit": limit, "serializable": serializable}
            return (operation("list", **fields),)
        if pick < 0.41 and client.session and not client.session.open:
            return (operation("close_session", session=client.session.number),)
        return tuple(self._draw_write() for _ in range(dice.choice(_GATHERED)))

    def _draw_write(self) -> RawOp:
        dice = self.dice
        key = dice.choice(self.client.keys)
        if dice.random() < 0.15:
            return operation("delete", key=key, expected=self._condition(key, 0.3))
        self._values += 1
        value = b"%d.%d.%d" % (self.client.number, self.number, self._values)
        if dice.random() < 0.02:
            value += b"." * dice.choice((1_000, 20_000))
        return operation("put", key=key, value=value, expected=self._condition(key, 0.4))

    def _condition(self, key: bytes, chance: float) -> int | None:
        return self.client.seen.get(key, 0) if self.dice.random() < chance else None

    # -- trying ----------------------------------------------------------------------------------
    def _try(self, call: Call) -> None:
        call.attempt += 1
        attempt = call.attempt
        if call.is_read:
            call.began_us = self.world.now_us
        node = self.dice.choice(self.client.nodes)
        lost, answer_lost = (self.dice.random() < self.client.lossy for _ in range(2))

        def ended(outcomes: list[Outcome]) -> None:
            if self.call is call and call.attempt == attempt:
                call.attempt += 1  # ignore later answers to this attempt
                self._answered(call, outcomes)

        if not lost:
            number = self.world.send(node, *call.ops, **call.header())
            if not answer_lost:
                self.world.on_outcomes(number, len(call.ops), ended)
        self.world.after((TRY_MS + 200) * MS, lambda: ended([]))

    def _answered(self, call: Call, outcomes: list[Outcome]) -> None:
        """Settle the call, or try it again. `outcomes` is empty if no answer has come."""
        if outcomes and all(x.ok or x.code == "condition_failed" for x in outcomes):
            self._close(call)
            self._learn(call, outcomes)
            return
        call.maybe |= not all(x.applied == "no" for x in outcomes) or not outcomes
        once = not call.session and not call.is_read and call.maybe
        lost = any(x.code in ("session_lost", "stale") for x in outcomes)
        if once or lost or self.world.now_us >= call.deadline_us:
            self._close(call)
            self._give_up(call, lost)
        else:
            self.world.after(self.dice.randint(5, 80) * MS, lambda: self._try(call))

    def _close(self, call: Call) -> None:
        self.call = None
        if call.session:
            call.session.open.discard(call.first)
        if call.op in _WRITES:
            puts = [op[2] for op in call.ops if op[0] == "put" and len(op) == 3]
            self.client.history.together.append(puts)
        self.rest()

    def _give_up(self, call: Call, session_lost: bool) -> None:
        if session_lost and self.client.session is call.session:
            self.client.session = None
        if call.op == "open_session":
            self.client.opening = False
        for op in call.ops if call.op in _WRITES else ():
            if call.maybe:
                self.client.history.record(self._operation(call, op))
            elif op[0] == "put":
                self.client.history.refused.add(op[2])

    # -- results ---------------------------------------------------------------------------------
    def _learn(self, call: Call, outcomes: list[Outcome]) -> None:
        match call.op:
            case "open_session":
                self.client.opening = False
                self.client.session = Session(outcomes[0].result[0])
            case "close_session":
                pass
            case "compact":
                self.client.history.compactions += 1
                self.client.history.done += 1
            case "list":
                self._listed(call, outcomes[0])
            case "get":
                for op, outcome in zip(call.ops, outcomes, strict=True):
                    value, revision, *_rest = outcome.result or (None, 0)
                    self._read(call, op[1], value, revision, outcome.revision)
            case _:
                self._wrote(call, outcomes)

    def _wrote(self, call: Call, outcomes: list[Outcome]) -> None:
        """Record each write of a message. `store` is the store's revision after that write."""
        store = outcomes[-1].revision
        for op, outcome in reversed([*zip(call.ops, outcomes, strict=True)]):
            done = self._operation(call, op, store)
            if not outcome.ok:
                assert outcome.error is not None
                at = outcome.error["key_revision"]
                done = done._replace(ok=False, revision=at)
                if op[0] == "put":
                    self.client.history.refused.add(op[2])
            elif outcome.result:
                done = done._replace(revision=outcome.result)
                store = outcome.result - 1
            if op[0] == "delete" and outcome.ok:
                done = done._replace(found=outcome.result > 0)
            self.client.history.record(done)
        for op, outcome in zip(call.ops, outcomes, strict=True):
            if outcome.error is not None:
                self.client.seen[op[1]] = outcome.error["key_revision"]
            else:
                self.client.seen[op[1]] = outcome.result if op[0] == "put" else 0

    def _operation(self, call: Call, op: RawOp, store: int | None = None) -> Operation:
        """Return a write for the history. Without `store` its outcome is unknown."""
        fields = named_arguments(op)
        expected = fields["expected"]
        return Operation(
            "cap" if op[0] == "put" and expected is not None else op[0],
            fields["key"],
            call.began_us,
            None if store is None else self.world.now_us,
            value=fields.get("value"),
            expected=expected,
            store=store,
            client=f"{self.client.number}.{self.number}",
        )

    def _read(self, call: Call, key: bytes, value: bytes | None, revision: int, store: int) -> None:
        self.client.seen[key] = revision
        if named_arguments(call.ops[0])["serializable"]:
            self.client.history.done += 1
            self.client.history.serializable_reads.append(
                SerializableRead(key, value, revision, store)
            )
            return
        self.client.history.record(
            Operation(
                "get",
                key,
                call.began_us,
                self.world.now_us,
                out=value,
                revision=revision,
                store=store,
                client=f"{self.client.number}.{self.number}",
            )
        )

    def _listed(self, call: Call, reply: Outcome) -> None:
        """Record a page as a read of every key in its range, including the absent ones."""
        items, _count, token = reply.result
        rows = {key: (value, at) for key, value, at, *_ in items}
        known = sorted({*rows, *self.client.keys})
        last = items[-1][0] if token else b"\xff"
        before = self.client.history.done
        for key in [k for k in known if k <= last]:
            self._read(call, key, *rows.get(key, (None, 0)), reply.revision)
        self.client.history.done = before + 1
        if token:
            self._turn_page(named_arguments(call.ops[0]), token, last)

    def _turn_page(self, fields: dict[str, object], token: bytes, after: bytes) -> None:
        """Read the next page. All pages show the revision of the first, to the end of the range,
        unless a compaction ends the list. They are recorded as serializable reads."""
        client = self.client

        def turned(outcomes: list[Outcome]) -> None:
            (page,) = outcomes
            if page.code == "compacted":
                client.history.lists_ended += 1
            if not page.ok:
                return
            items, _count, more = page.result
            rows = {key: (value, at) for key, value, at, *_ in items}
            assert all(key > after for key in rows), (after, rows)
            last = max(rows) if more else b"\xff"
            for key in sorted({*rows, *client.keys}):
                if after < key <= last:
                    read = SerializableRead(key, *rows.get(key, (None, 0)), page.revision)
                    client.history.serializable_reads.append(read)
            if more:
                self._turn_page(fields, more, last)

        def turn() -> None:
            op = operation("list", **{**fields, "token": token})
            self.world.on_outcomes(self.world.send(self.dice.choice(client.nodes), op), 1, turned)

        if client.historian:  # wait, so that a compaction can come in between
            self.world.after(client.historian.randint(1, 900) * MS, turn)
        else:
            turn()


def patience_us() -> int:
    """Return the time after which every call has ended."""
    return 8 * SECOND + (TRY_MS + 300) * MS

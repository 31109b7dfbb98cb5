"""Simulated clients that generate load and verify that no write is lost or duplicated.

Each client opens a session and retries like the client library. It mixes two workloads:

- All clients increment a shared counter with conditional puts. The final value must include every
  acknowledged increment, and may include those whose outcome is unknown.
- Each client writes increasing values to its own key. The final value must be the last
  acknowledged value or a later one.

A session numbers a client's writes, so that the cluster can deduplicate retries. `world` is the
simulated cluster.
"""

from collections.abc import Callable
from random import Random

from dkv._limits import MS, SECOND
from tests.support.protocol.outcome import Outcome
from tests.support.simulator.world import World

ATTEMPT_TIMEOUT_MS = 700
OutcomeCallback = Callable[[Outcome | None], None]  # The outcome is None after a timeout.


class LoadClient:
    """A client that sends one request at a time, each to a random node."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.rng = Random(world.rng.getrandbits(64))
        self.key = b"own/%d" % number
        self.session = 0
        self.sequence = 0
        self.value = 0  # The last value that was sent.
        self.acknowledged = 0  # The last value that was acknowledged.
        self._count = 0  # The shared counter, as this client last read it.
        self._counter_revision = 0
        self.increments = 0
        self.unknown = 0  # Increments with an unknown outcome.
        self.done = 0  # Completed operations.
        self.stopping = False
        self._step: Callable[[], None] = self._open_session
        self._is_retry = False  # Whether an earlier attempt may have been applied.

    def start(self) -> None:
        self.world.at(self.world.now_us + self.rng.randint(0, 100) * MS, self._begin)

    # -- request loop ------------------------------------------------------------------------------
    def _begin(self) -> None:
        if not self.stopping:
            self._is_retry = False
            self._step()

    def _schedule_next(self) -> None:
        roll = self.rng.random()
        self._step = self._put if roll < 0.5 else self._read_counter
        self.done += 1
        self.world.at(self.world.now_us + self.rng.randint(1, 20) * MS, self._begin)

    def _send(
        self, op: str, callback: OutcomeCallback, header: dict[str, int], **values: object
    ) -> None:
        node = self.rng.choice(self.world.names)
        request = self.world.submit(node, op, {"ttl_ms": ATTEMPT_TIMEOUT_MS, **header}, **values)
        deadline = self.world.now_us + (ATTEMPT_TIMEOUT_MS + 300) * MS
        self._poll(request, deadline, callback)

    def _poll(self, request: int, deadline_us: int, callback: OutcomeCallback) -> None:
        reply = self.world.get_outcome(request)
        if reply is None and self.world.now_us < deadline_us:
            next_poll_us = self.world.now_us + 2 * MS
            self.world.at(next_poll_us, lambda: self._poll(request, deadline_us, callback))
            return
        callback(reply)

    def _schedule_retry(self, reply: Outcome | None) -> None:
        self._is_retry = self._is_retry or reply is None or reply.applied != "no"
        self.world.at(self.world.now_us + self.rng.randint(10, 60) * MS, self._step)

    # -- operations ------------------------------------------------------------------------------
    def _open_session(self) -> None:
        def on_outcome(reply: Outcome | None) -> None:
            if reply is None or not reply.ok:
                self._schedule_retry(reply)
                return
            self.session, _ttl_ms = reply.result
            self._schedule_next()

        self._send("open_session", on_outcome, {})

    def _session_header(self) -> dict[str, int]:
        """Return the header fields by which the cluster deduplicates the current write.

        "first_sequence" numbers this write, and "lowest_sequence" the oldest write that may still
        be retried. They are equal, because only one write is in flight.
        """
        return {
            "session": self.session,
            "first_sequence": self.sequence,
            "lowest_sequence": self.sequence,
        }

    def _put(self) -> None:
        if not self._is_retry:
            self.sequence += 1
            self.value += 1

        def on_outcome(reply: Outcome | None) -> None:
            if reply is None or not reply.ok:
                assert reply is None or reply.code != "session_lost" or self._is_retry
                if not self.stopping:
                    self._retry_write(reply, self._put)
                return
            self.acknowledged = self.value
            self._schedule_next()

        self._send(
            "put", on_outcome, self._session_header(), key=self.key, value=b"%d" % self.value
        )

    def _retry_write(self, reply: Outcome | None, step: Callable[[], None]) -> None:
        """Retry a write with the same sequence number."""
        # After a definite rejection the retry counts as a first attempt, which increments the
        # sequence number and the value again. Undo the earlier increments to compensate.
        if reply is not None and reply.applied == "no" and not self._is_retry:
            self.sequence -= 1
            self.value -= step == self._put
        self._step = step
        self._schedule_retry(reply)

    def _read_counter(self) -> None:
        def on_outcome(reply: Outcome | None) -> None:
            if reply is None or not reply.ok:
                self._schedule_retry(reply)
                return
            value, self._counter_revision, *_rest = reply.result or (b"0", 0)
            self._count = int(value)
            self._step = self._increment
            self._is_retry = False
            self._step()

        self._send("get", on_outcome, {}, key=b"counter")

    def _increment(self) -> None:
        if not self._is_retry:
            self.sequence += 1

        def on_outcome(reply: Outcome | None) -> None:
            if reply is not None and reply.ok:
                self.increments += 1
                self._schedule_next()
            elif reply is not None and reply.code == "condition_failed":
                self._schedule_next()
            elif not self.stopping:
                self._retry_write(reply, self._increment)
            else:
                self.unknown += 1

        value = b"%d" % (self._count + 1)
        header = self._session_header()
        self._send(
            "put", on_outcome, header, key=b"counter", value=value, expected=self._counter_revision
        )

    def finish(self) -> None:
        self.stopping = True


def stop_and_verify(world: World, clients: list[LoadClient]) -> None:
    """Stop the clients, wait for their last requests, and compare their counts with the store."""
    for client in clients:
        client.finish()
    world.run(3 * SECOND)
    world.run_until(world.is_serving)
    reader = world.leader() or world.names[0]
    value = _read_int(world, reader, b"counter")
    acknowledged = sum(client.increments for client in clients)
    unknown = sum(client.unknown for client in clients)
    assert acknowledged <= value <= acknowledged + unknown, (
        f"seed {world.seed}: counter {value}, acknowledged {acknowledged}, unknown {unknown}"
    )
    for client in clients:
        stored_value = _read_int(world, reader, client.key)
        assert client.acknowledged <= stored_value <= client.value, (
            f"seed {world.seed}: {client.key!r} is {stored_value}, acked {client.acknowledged}"
        )


def _read_int(world: World, node: str, key: bytes) -> int:
    item = world.get(node, key).item
    return int(item.value) if item else 0

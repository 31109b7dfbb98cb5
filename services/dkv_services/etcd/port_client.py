"""The client through which the etcd port sends requests to its node."""

import asyncio
import copy
import itertools
from typing import NamedTuple, Self

from msgspec.structs import replace

from dkv._protocol import ops
from dkv._protocol.results import CompactResult
from dkv.client import AsyncClient, RequestError
from dkv.client._config.credentials import CurveKeys
from dkv.client._engine.grouping import CallResult
from dkv.client._loop_driver import LoopDriver
from dkv.client._txn import execute

MAX_BATCH_DELAY_S = 0.015
_compaction_numbers = itertools.count()


class Compaction(NamedTuple):
    """The compact revision directly before a compaction, and the store's revision at that time."""

    previous_compact_revision: int
    store_revision: int


class _BatchingDriver(LoopDriver):
    """Makes larger batches than a `LoopDriver`.

    It keeps a batch open for as long as each loop iteration adds to it. Every batch costs the
    cluster a round of messages and disk writes. While the port translates some calls, more arrive
    on its sockets, and these can share that round. A single call is sent at once, and an idle loop
    never waits.
    """

    def _flush(self) -> None:
        deadline_s = asyncio.get_running_loop().time() + MAX_BATCH_DELAY_S
        self._flush_unless_growing(1, deadline_s)

    def _flush_unless_growing(self, previous_count: int, deadline_s: float) -> None:
        loop = asyncio.get_running_loop()
        count = sum(group.pending_count for group in self._engine.retries.ready)
        if count > previous_count and loop.time() < deadline_s:
            # Unlike `call_soon`, a timer runs after the work that this iteration's input schedules.
            loop.call_later(0, self._flush_unless_growing, count, deadline_s)
        else:
            super()._flush()


class PortClient(AsyncClient):
    """The port's client, which can act for users, and makes larger batches than `AsyncClient`."""

    _driver_class = _BatchingDriver

    @property
    def driver(self) -> LoopDriver:
        """The driver, with which the port streams the events of its watches."""
        return self._driver

    async def read_and_compact(self, revision: int, *, timeout: float) -> Compaction:
        """Read the compact revision and compact to `revision`, with no other write in between.

        A node applies the writes of one message without interruption. Both operations have a kind
        that no other call has, and start in the same step of a task, so they form one message.

        Raises:
            RequestError: Either operation failed.
        """
        kind = f"compaction {next(_compaction_numbers)}"
        # Compacting to 0 changes nothing, and returns the compact revision.
        read, write = (
            replace(execute(ops.Compact(revision=target)), kind=kind).with_timeout(timeout)
            for target in (0, revision)
        )
        outcomes = asyncio.Queue[CallResult | RequestError | None]()
        read_call = self._driver.start_call(
            read, lambda result, error: outcomes.put_nowait(error or result)
        )
        try:
            reply = await self._driver.call(write, None)
            before = await outcomes.get()
        finally:
            self._driver.cancel_call(read_call)
        if isinstance(before, RequestError):
            raise before
        assert before is not None
        compact_revision = CompactResult.from_wire(before.result).compact_revision
        return Compaction(compact_revision, reply.store_revision)

    @classmethod
    def with_keys(cls, endpoint: str, public: bytes, secret: bytes, server: bytes) -> Self:
        """Create a client with the keys that the node gives to its port, instead of a certificate.

        Args:
            endpoint: The node's client address.
            public: The client's public CurveZMQ key, encoded as Z85.
            secret: The client's secret key, encoded as Z85.
            server: The node's public key, encoded as Z85.

        Returns:
            A client that connects only to this node.
        """
        client = cls(endpoint, insecure=True, pin=True)
        client._engine.use_keys(CurveKeys(public, secret, (server,)))
        return client

    def acting_for(self, name: str, serial: int, password_id: bytes = b"") -> Self:
        """Create a client that acts on behalf of one of the cluster's users.

        Nodes allow this only for clients from `with_keys`. Otherwise every call raises `Denied`.

        Args:
            name: The user name.
            serial: When the user's password or certificate was created, in Unix milliseconds.
            password_id: Identifies the password that the user logged in with. If set, the node
                rejects calls once the password has changed.

        Returns:
            A new client that has the user's roles, and writes under the user's name.
        """
        engine = copy.copy(self._engine)
        engine.act_for(name, serial, password_id)
        return self._from_engine(engine, self.timeout, self.consistency)

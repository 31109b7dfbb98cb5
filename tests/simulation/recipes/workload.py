"""The base class of the applications that use a recipe and check its guarantees."""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from random import Random
from typing import Any, Self

from dkv._errors import Unavailable, Uncertain
from dkv._limits import MAX_SUB_REVISIONS, MS, SECOND
from dkv.client import Compare, Do
from dkv_actors.core.kv.version import Version
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

OUTAGE_ERRORS = Unavailable, Uncertain
_CHECK_INTERVAL_US = 50 * MS
# A watch notices a lost response only when its long poll times out, after up to 25 seconds.
_PROGRESS_TIMEOUT_US = 60 * SECOND


@asynccontextmanager
async def started(recipe: AbstractAsyncContextManager[object]) -> AsyncIterator[None]:
    """Enter a recipe, with retries. An outage may prevent its start, but must never stop it."""
    async with AsyncExitStack() as stack:
        while True:
            with suppress(*OUTAGE_ERRORS):
                await stack.enter_async_context(recipe)
                break
        yield


class Workload(ABC):
    """Client processes that use one recipe.

    Attributes:
        client_count: How many clients run during faults.
        world: The simulated cluster.
        ttl: The TTL of the recipe's leases, in seconds.
        clients: The processes that use the recipe, and have not been killed.
        operator: A process that is never killed or paused.
    """

    client_count = 3

    def __init__(self, world: World, ttl: float) -> None:
        self.world = world
        self.ttl = ttl
        self.rng = Random(f"workload {world.seed}")
        self.clients: list[ClientProcess] = []
        self.operator = ClientProcess(world, "operator")
        self._numbers = count(1)

    def __enter__(self) -> Self:
        self._check_periodically()
        return self

    def __exit__(self, *_error: object) -> None:
        for process in (*self.clients, self.operator):
            process.kill()

    # -- what each workload defines ----------------------------------------------------------------
    @abstractmethod
    async def use(self, client: ClientProcess) -> None:
        """Use the recipe as a long-running application does. It is called again if it returns."""

    @abstractmethod
    async def use_briefly(self, client: ClientProcess) -> None:
        """Go through the recipe's life cycle once. This is what the tests cancel."""

    @abstractmethod
    def check_safety(self) -> None:
        """Check what must be true at all times."""

    @abstractmethod
    def check_liveness(self) -> None:
        """Run the simulation until the recipe has done what it must do once faults have ended."""

    def check_after_cancellation(self) -> None:
        """Check the state that `use_briefly` has left, which has no leases and no tasks."""
        self.check_safety()

    def active_clients(self) -> list[ClientProcess]:
        """Return the clients whose failure matters most now, such as the holders of a lock."""
        return self.clients

    # -- processes ---------------------------------------------------------------------------------
    def unique_name(self, kind: str) -> str:
        return f"{kind}-{next(self._numbers)}"

    def start(self) -> None:
        """Start the clients. A subclass may also give the operator work."""
        for _ in range(self.client_count):
            self.start_client()

    def start_client(self) -> None:
        client = ClientProcess(self.world, self.unique_name("client"))
        # With the short timeout, a lost response makes a call fail while its lease is still held.
        client.kv.timeout = self.rng.choice((0.5, 5.0))
        self.clients.append(client)
        self.spawn(client, self._use_forever(client))

    def kill_client(self, client: ClientProcess) -> None:
        self.clients.remove(client)
        client.kill()

    def spawn(self, process: ClientProcess, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the background. If it raises an exception, the test fails."""
        process.start(coroutine).add_done_callback(lambda task: task.cancelled() or task.result())

    async def _use_forever(self, client: ClientProcess) -> None:
        while True:
            await self.use(client)
            await asyncio.sleep(self.rng.uniform(0.0, 0.3))

    # -- checks ------------------------------------------------------------------------------------
    def expect(self, condition: Callable[[], object], description: str) -> None:
        """Run the simulation until a condition is true, and fail if that takes too long."""
        __tracebackhide__ = True
        deadline_us = self.world.now_us + _PROGRESS_TIMEOUT_US
        while not condition():
            assert self.world.now_us < deadline_us, f"timed out waiting until {description}"
            self.world.run(_CHECK_INTERVAL_US)

    def check_soon(self, check: Callable[..., None], *args: object) -> None:
        """Run a check outside the calling task, where no recipe can catch its failure."""
        self.world.at(0, check, *args)

    async def write_fenced(self, client: ClientProcess, held: Compare, token: int) -> None:
        """Write under a holder's condition, which must fail once the holder's key is gone."""
        with suppress(*OUTAGE_ERRORS):
            if outcome := await client.kv.txn([held], [Do.put("resource", "")], timeout=0.5):
                self.check_soon(self._check_fencing, token, outcome.store_revision)

    def _check_fencing(self, token: int, revision: int) -> None:
        assert self.is_held(token, revision), f"stale holder {token} wrote revision {revision}"

    def is_held(self, token: int, revision: float = math.inf) -> bool:
        """Return whether the leased key that was created at revision `token` still exists."""
        return any(key.lease and key.create_revision == token for key in self.stored("", revision))

    @property
    def revision(self) -> int:
        """The latest revision that any node has applied."""
        return max(self.world.all_versions, default=0) // MAX_SUB_REVISIONS

    def history(self, prefix: str) -> list[Version]:
        """Return all committed changes under a prefix in order, including compacted ones."""
        start = prefix.encode()
        return [
            change for change in self.world.all_versions.values() if change.key.startswith(start)
        ]

    def stored(self, prefix: str, revision: float = math.inf) -> list[Version]:
        """Return the keys under a prefix at a revision, in the order of their creation."""
        keys = {
            change.key: change for change in self.history(prefix) if change.revision <= revision
        }
        existing = [change for change in keys.values() if change.value is not None]
        return sorted(existing, key=lambda change: change.create_revision)

    def _check_periodically(self) -> None:
        self.check_safety()
        self.world.after(_CHECK_INTERVAL_US, self._check_periodically)

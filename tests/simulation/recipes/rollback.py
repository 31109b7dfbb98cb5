"""Clients stay up while all nodes are rolled back to older copies of their disks.

The cluster keeps its id, and issues its revisions a second time. A rollback loses acknowledged
writes, which the workloads of the other faults forbid, so it has scenarios of its own. Each takes
a seed. Timeouts and TTLs are long, so that only evidence can make a client react.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import Mock, patch

from dkv._limits import MS, SECOND
from dkv.client import AsyncWatch, Compacted
from dkv.recipes import AsyncCache, AsyncRegistration, AsyncSemaphore, AsyncWorkQueue, CacheChange
from dkv_actors.core.messages.messages import AppendEntries
from dkv_actors.gateway.watches import ClientWatches
from dkv_services.admin.monitoring import log_tail
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World, accept_all

_LONG_S = 600
# After this time, every idle watch has received a new cursor.
_POLL_US = 25 * SECOND
_REACTION_US = 10 * SECOND


class _Cluster:
    """A simulated cluster, with two clients."""

    def __init__(self, seed: int, size: int) -> None:
        self.world = World(seed, [f"n{number + 1}" for number in range(size)], traced=False)
        self.world.serve()
        self.anna = ClientProcess(self.world, "anna")
        self.ben = ClientProcess(self.world, "ben")

    def put(self, key: str, count: int = 1) -> None:
        for _ in range(count):
            self.ben.run(self.ben.kv.put(key, "v"))

    def copy_disks(self) -> None:
        """Take a snapshot of every running node's disk."""
        self.world.run(200 * MS)
        self._copies = {name: node.disk.copy() for name, node in self.world.nodes.items()}

    def restart(self) -> None:
        for name in self.world.names:
            self.world.kill(name)
        self.world.serve()

    def roll_back(self, downtime_us: int = 0) -> None:
        for name, disk in self._copies.items():
            self.world.kill(name)
            self.world.nodes[name].disk = disk
        self.world.run(downtime_us)
        self.world.reset_history()
        self.world.serve()

    def expect(
        self, condition: Callable[[], bool], description: str, within_us: int = _REACTION_US
    ) -> None:
        deadline_us = self.world.now_us + within_us
        self.world.run_until(lambda: condition() or self.world.now_us > deadline_us, 2 * within_us)
        assert condition(), f"timed out waiting until {description}"


@contextmanager
def _cluster(seed: int, size: int = 0) -> Iterator[_Cluster]:
    cluster = _Cluster(seed, size or (3, 1)[seed % 2])
    with cluster.anna, cluster.ben:
        yield cluster


class _ObservedCache:
    """A running cache of `config/`, and what it has told its application."""

    def __init__(self, client: ClientProcess, stale_after: float = _LONG_S) -> None:
        self.reported_keys: set[str] = set()
        self.staleness: list[bool] = []
        self.cache = AsyncCache(
            client.kv,
            "config/",
            on_change=self._on_change,
            on_stale=self.staleness.append,
            stale_after=stale_after,
        )
        client.run(self.cache.start())

    def _on_change(self, change: CacheChange[bytes]) -> None:
        self.reported_keys = self.reported_keys.union(change.updated).difference(change.deleted)

    def has(self, *keys: str) -> bool:
        return set(self.cache) == self.reported_keys == set(keys) and not self.cache.stale


def _is_compacted(task: asyncio.Future[Any]) -> bool:
    return task.done() and isinstance(task.exception(), Compacted)


def check_cache_reloads(seed: int) -> None:
    """A cache is stale until it has reloaded, even if the cluster has passed its revision again."""
    with _cluster(seed) as cluster:
        anna = cluster.anna
        cluster.put("config/kept")
        observed = _ObservedCache(anna)
        cache = observed.cache
        cluster.copy_disks()
        for _ in range(cluster.world.rng.randrange(3)):
            cluster.restart()
        cluster.put("config/lost", 3)
        cluster.expect(lambda: observed.has("kept", "lost"), "the cache has the write")

        anna.partition()
        cluster.roll_back()
        cluster.put("config/new")
        cluster.put("other", (0, 30)[seed // 2 % 2])
        anna.heal()

        cluster.expect(lambda: cache.stale, "the cache is stale", 2 * _POLL_US)
        assert anna.run(cache.wait_for_revision(1))
        assert "lost" not in cache, "`wait_for_revision` has accepted a lost revision"
        cluster.expect(lambda: observed.has("kept", "new"), "the cache has reloaded")
        cluster.world.run(SECOND)
        assert observed.staleness == [True, False]


def check_cache_reloads_without_its_watch(seed: int) -> None:
    """The revision of a linearizable read is evidence enough, if no node looks at the cursor."""
    with _cluster(seed) as cluster:
        cluster.put("config/kept")
        cluster.copy_disks()
        cluster.put("config/lost")
        observed = _ObservedCache(cluster.anna, stale_after=15)
        cluster.world.run(SECOND)
        with patch.object(ClientWatches, "_find_exceeded_limit", return_value="too many watches"):
            cluster.roll_back()
            cluster.expect(lambda: observed.has("kept"), "the cache has reloaded", _POLL_US)


def check_lag_is_no_evidence(seed: int) -> None:
    """Clients that are left with only a lagging node continue where they were."""
    with _cluster(seed, size=3) as cluster:
        world = cluster.world
        anna = cluster.anna
        observed = _ObservedCache(anna)
        lagging = next(name for name in world.names if name != world.leader())
        others = [name for name in world.names if name != lagging]
        world.partition(lagging)
        assert world.put(world.leader(), b"config/a", b"").ok
        with ClientProcess(world, "carl", nodes=(lagging,)) as carl:
            cursor = world.call(others[0], "watch").result[1]
            event = carl.start(anext(carl.kv.watch(prefix="config/", cursor=cursor)))
            world.run(2 * SECOND)
            assert anna.run(observed.cache.sync())
            world.heal()
            cluster.put("config/b")
            assert carl.run(event).key == b"config/b"

        world.partition(lagging)
        assert world.put(world.leader(), b"config/c", b"").ok
        assert anna.run(observed.cache.sync())
        for name in others:
            world.kill(name)
        sync = anna.start(observed.cache.sync())
        world.run(2 * SECOND)
        world.heal()
        world.start(*others)
        assert anna.run(sync)
        assert observed.has("a", "b", "c")
        assert not observed.staleness, "a lagging node has made the cache reload"


def check_compaction_is_no_evidence(seed: int) -> None:
    """A cache that reloads because of a compaction is only behind, and stays fresh."""
    with _cluster(seed) as cluster:
        observed = _ObservedCache(cluster.anna)
        cluster.anna.partition()
        cluster.put("config/a", 3)
        cluster.ben.run(cluster.ben.kv.compact(keep=0))
        cluster.world.run(2 * SECOND)
        cluster.restart()
        cluster.anna.heal()
        assert cluster.anna.run(observed.cache.sync())
        assert observed.has("a")
        assert not observed.staleness, "a compaction has made the cache stale"


def check_watches(seed: int) -> None:
    """Only the watches that have seen the lost history end, even if they share a poll."""
    with _cluster(seed) as cluster:
        anna = cluster.anna

        def watch(**options: Any) -> AsyncWatch:
            started: AsyncWatch = anna.run(anna.kv.watch(prefix="config/", **options))
            return started

        cluster.put("other")
        spared = watch()
        future = watch(revision=cluster.ben.run(cluster.ben.kv.put("other", "")).mod_revision + 30)
        cluster.copy_disks()
        first_event = anna.start(spared.next())
        cluster.put("other", 2)
        sharing = anna.start(watch().next())
        cluster.put("other", 10)
        idle = watch()
        initial = watch(initial=True)
        assert anna.run(initial.next()).kind == "progress"

        anna.partition()
        cluster.roll_back()
        cluster.put("config/a")
        cluster.put("other", 3)
        anna.heal()
        assert anna.run(first_event).key == b"config/a"
        cluster.expect(lambda: _is_compacted(sharing), "the watch that shared a poll has failed")

        # The poll of the spared watch is now in the new history, shortly before the idle watch.
        second_event = anna.start(spared.next())
        late = anna.start(idle.next())
        cluster.expect(lambda: _is_compacted(late), "the idle watch has failed")
        assert [event.kind for event in anna.run(initial.batch())] == ["reset", "put"]

        future_event = anna.start(future.next())
        cluster.put("other", 30)
        cluster.put("config/b")
        assert anna.run(second_event).key == anna.run(future_event).key == b"config/b"


def check_waiters_continue(seed: int) -> None:
    """Recipes that wait for a change see it, although it has a revision that they had passed."""
    with _cluster(seed, size=1) as cluster:
        anna = cluster.anna
        ben = cluster.ben
        permits = [
            ben.run(ben.kv.lock("lock", ttl=_LONG_S).acquire()),
            ben.run(AsyncSemaphore(ben.kv, "semaphore", 1, ttl=_LONG_S).acquire()),
        ]
        waiters = {
            "lock": anna.start(anna.kv.lock("lock", ttl=_LONG_S).acquire()),
            "semaphore": anna.start(AsyncSemaphore(anna.kv, "semaphore", 1, ttl=_LONG_S).acquire()),
            "worker": anna.start(AsyncWorkQueue(anna.kv, "emails", ttl=_LONG_S).claim()),
        }
        registration = anna.run(AsyncRegistration(anna.kv, "web", "old", ttl=_LONG_S).start())
        leaders = anna.kv.election("election").observe()
        assert anna.run(anext(leaders)) is None
        cluster.world.run(2 * SECOND)
        cluster.copy_disks()
        assert anna.run(registration.update("new"))
        ben.run(ben.kv.election("election", ttl=_LONG_S).campaign("ben"))
        assert anna.run(anext(leaders)).text == "ben"
        waiters["observer"] = anna.start(anext(leaders))
        cluster.put("other", 30)
        cluster.world.run(_POLL_US)

        cluster.roll_back()
        for permit in permits:
            ben.run(permit.release())
        ben.run(AsyncWorkQueue(ben.kv, "emails").put("job"))
        cluster.world.run(_REACTION_US)
        stuck = [name for name, waiter in waiters.items() if not waiter.done()]
        assert not stuck, f"still waiting: {stuck}"
        assert all(waiters[name].result() for name in ("lock", "semaphore", "worker"))
        assert waiters["observer"].result() is None
        assert ben.run(ben.kv.get(registration.key)).text == "new"
        anna.run(leaders.aclose())


def check_holder_learns_of_its_predecessor(seed: int) -> None:
    """A holder loses its lock if the rollback returns it to the queue, behind the last holder."""
    with _cluster(seed) as cluster:
        anna = cluster.anna
        ben = cluster.ben
        first = ben.run(ben.kv.lock("lock", ttl=_LONG_S).acquire())
        acquisition = anna.start(anna.kv.lock("lock", ttl=_LONG_S).acquire())
        cluster.world.run(2 * SECOND)
        cluster.copy_disks()
        ben.run(first.release())
        permit = anna.run(acquisition)
        # Without a pause, the outage begins before the holder's watch, which then cannot start.
        cluster.world.run((0, SECOND)[seed // 2 % 2])
        cluster.roll_back(downtime_us=2 * round(anna.kv.timeout) * SECOND)
        cluster.expect(permit.lost.is_set, "the holder has lost the lock")


def check_lost_claim_is_fenced(seed: int) -> None:
    """A worker cannot pass for another that has claimed the job at the same revision."""
    with _cluster(seed) as cluster:
        anna = cluster.anna
        ben = cluster.ben
        ben.run(AsyncWorkQueue(ben.kv, "emails").put("job"))
        cluster.copy_disks()
        lost = anna.run(AsyncWorkQueue(anna.kv, "emails", ttl=_LONG_S).claim())
        cluster.roll_back()
        job = ben.run(AsyncWorkQueue(ben.kv, "emails", ttl=_LONG_S).claim())
        assert job.token == lost.token
        assert not anna.run(anna.kv.txn([lost.held])), "two workers hold the job"
        assert ben.run(ben.kv.txn([job.held]))


def check_tail_starts_over(seed: int) -> None:
    """`dkvctl tail` switches to the shorter log, once, and not when a node merely lags."""
    with _cluster(seed, size=3) as cluster, ExitStack() as stack:
        world = cluster.world
        listener = Mock()
        merger = log_tail.LogMerger(listener, include_internal=False)
        merger.last_index = 1
        for name in world.names:
            client = stack.enter_context(ClientProcess(world, f"tail-{name}", nodes=(name,)))
            client.start(log_tail._poll_node(client.kv, name, merger, {}))
        cluster.copy_disks()
        lagging = next(name for name in world.names if name != world.leader())
        world.peer_filter = lambda _sender, receiver, msg: (
            not (receiver == lagging and isinstance(msg, AppendEntries))
        )
        for _ in range(20):
            assert world.put(world.leader(), b"lost", b"").ok
        world.run(3 * SECOND)
        world.peer_filter = accept_all
        world.run(_REACTION_US)
        assert not merger.reset_count, "a lagging node has made the tail start over"

        cluster.roll_back()
        cluster.put("new")
        world.run(_REACTION_US)
        rows = [row for call in listener.on_commands.call_args_list for row in call.args[0]]
        assert [row.command.key for row in rows].count(b"new") == merger.reset_count == 1

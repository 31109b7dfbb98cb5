"""`Taker`: lets the cluster choose and claim the next jobs, so that workers never race.

Each request asks all queues in order, with a common limit. So a queue gets only the slots that
those before it have no jobs for. A request also has limits on the size of its jobs and on its
search. If one of those has stopped a queue, the jobs of later queues are released at once. While a
queue has a backlog, later ones are not asked, so that this stays rare.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from dkv import lowlevel
from dkv._limits import MAX_TXN_TAKES
from dkv.client import Code, Compare, Do, Invalid, Item, Outcome, Rejected, Uncertain
from dkv.lowlevel import MAX_TAKE_KEYS
from dkv.recipes._work_queue.feature_level import explain_level
from dkv.recipes._work_queue.keys import describe_queues
from dkv.recipes._work_queue.worker.claim import Claim
from dkv.recipes._work_queue.worker.claim_lease import ClaimLease, LeaseSource
from dkv.recipes._work_queue.worker.source import JobSource, Outlook

TAKES_PER_QUEUE = 2
MAX_QUEUES = MAX_TXN_TAKES // TAKES_PER_QUEUE
_START = Outlook()
_UNKNOWN = Outlook(has_more=True)


class JobBatch(Struct, frozen=True):
    """The outcome of a request for jobs.

    Attributes:
        claims: The new claims. It is up to the caller to start their attempts.
        revision: Changes after this revision may offer further jobs.
        outlooks: What is known of each queue.
        has_more: Whether further jobs may be available even without a change.
    """

    claims: list[Claim]
    revision: int
    outlooks: Mapping[JobSource, Outlook]
    has_more: bool = False


class Taker:
    """Claims the jobs of some queues, without waiting for any. Many tasks can share one object.

    Attributes:
        sources: The queues, in order of priority.
        kv: Their client.
        description: Names them in messages.

    Raises:
        Invalid: One worker cannot serve these queues.
    """

    def __init__(self, sources: Sequence[JobSource]) -> None:
        _check_sources(sources)
        self.sources = sources
        self.kv = sources[0].context.kv
        self._queues = [source.context.keys for source in sources]
        self.description = describe_queues(self._queues)
        self._max_count = MAX_TAKE_KEYS
        self._asked = sources
        self._read_pauses = [Do.get(queue.pause) for queue in self._queues]

    @property
    def is_paused(self) -> bool:
        """Whether all queues were paused when they were last seen, and still are."""
        return all(source.is_paused for source in self.sources)

    def create_leases(self, *, reuses: bool) -> LeaseSource:
        """Return a source of leases for the requests. `LeaseSource` describes `reuses`."""
        return LeaseSource(self.kv, self._queues, self.sources[0].context.ttl, reuses=reuses)

    async def take(self, leases: LeaseSource, count: int) -> JobBatch:
        """Claim up to `count` jobs. There are none only if no job is available."""
        first: JobBatch | None = None
        last = None
        while True:
            if self.is_paused and (paused := await self._confirm_pauses()):
                return paused
            tried_count = min(count, self._max_count)
            try:
                batch = await self.exchange(leases, count, last=last)
            except Rejected as error:
                can_shrink = error.code is Code.QUOTA_EXCEEDED and tried_count > 1
                if not can_shrink and error.code is not Code.LEASE_NOT_FOUND:
                    raise
                continue
            if batch:
                first = first or batch
                if batch.claims or not batch.has_more:
                    return replace(batch, revision=first.revision)
                last = batch

    async def exchange(
        self,
        leases: LeaseSource,
        count: int,
        when: Sequence[Compare] = (),
        then: Sequence[Do] = (),
        last: JobBatch | None = None,
    ) -> JobBatch | None:
        """Send a transaction that ends by claiming up to `count` jobs, behind those of `last`.

        Returns:
            The new claims, or None if a condition has failed or a pause has changed.

        Raises:
            Rejected: Nothing was applied.
            Uncertain: The transaction may have been applied. Its claims are being released.
        """
        try:
            with explain_level(f"claim a job from {self.description}"), leases.use() as lease:
                return await self._send(lease, min(count, self._max_count), when, then, last)
        except Uncertain, asyncio.CancelledError:
            await lease.wait_for_sweep()
            raise
        except Rejected as error:
            if error.code is Code.QUOTA_EXCEEDED:
                self._max_count = 1
            raise

    async def _send(
        self,
        lease: ClaimLease,
        count: int,
        when: Sequence[Compare],
        then: Sequence[Do],
        last: JobBatch | None,
    ) -> JobBatch | None:
        sent_ms = self.sources[0].context.clock.local_ms()
        takes = {
            source: source.build_takes(
                lease, count, sent_ms, last.outlooks[source] if last else _START
            )
            for source in self._asked
            if not source.is_paused
        }
        outcome = await lease.lease.transact(
            [*when, *[source.has_same_pause for source in self.sources]],
            [*then, *[lowlevel.take(op) for pair in takes.values() for op in pair]],
            self._read_pauses,
            partial(_find_granted_ttl, len(then)),
        )
        if not outcome:
            self._note_pauses(outcome.results)
            return None
        results = iter(outcome.results[len(then) :])
        revision = outcome.store_revision
        claims: list[Claim] = []
        outlooks = {}
        self._asked = self.sources
        is_behind_backlog = False
        for number, source in enumerate(self.sources, 1):
            if source not in takes:
                outlooks[source] = source.describe_pause() if source.is_paused else _UNKNOWN
                continue
            pair = next(results), next(results)
            jobs = pair[0].items + pair[1].items
            taken = [Claim(source.context, lease, job, revision) for job in jobs]
            if taken:
                lease.mark_granted()
            if is_behind_backlog:
                outlooks[source] = _UNKNOWN
                for claim in taken:
                    claim.start_release()
                continue
            claims += taken
            outlooks[source] = source.read_results(takes[source], pair, sent_ms)
            if is_behind_backlog := outlooks[source].has_more:
                self._asked = self.sources[:number]
        # Crashes leave many suspects in a row, and the jobs behind each are taken in vain.
        has_suspect = any(claim.is_suspect for claim in claims)
        self._max_count = 1 if has_suspect else min(2 * self._max_count, MAX_TAKE_KEYS)
        has_more = is_behind_backlog or _UNKNOWN in outlooks.values()
        return JobBatch(claims, revision, outlooks, has_more)

    async def _confirm_pauses(self) -> JobBatch | None:
        """Return the outcome of a request for jobs if all queues are still paused, or else None."""
        outcome = await self.kv.txn(then=self._read_pauses, consistency="linearizable")
        self._note_pauses(outcome.results)
        if not self.is_paused:
            return None
        outlooks = {source: source.describe_pause() for source in self.sources}
        return JobBatch([], outcome.store_revision, outlooks)

    def _note_pauses(self, items: Sequence[Item | None]) -> None:
        for source, item in zip(self.sources, items, strict=True):
            source.note_pause(item)


def _check_sources(sources: Sequence[JobSource]) -> None:
    contexts = [source.context for source in sources]
    if not 1 <= len(contexts) <= MAX_QUEUES:
        problem = f"a worker serves 1 to {MAX_QUEUES} queues, not {len(contexts)}"
    elif len({context.keys.name for context in contexts}) < len(contexts):
        problem = "a queue is given twice; give each once, in order of priority"
    elif len({(id(context.kv), context.ttl) for context in contexts}) > 1:
        problem = "the queues of one worker share its claims' lease; give them one client and `ttl`"
    else:
        return
    raise Invalid(Code.BAD_REQUEST, problem)


def _find_granted_ttl(first_take: int, outcome: Outcome) -> float:
    return float(max([result.ttl_ms for result in outcome.results[first_take:]], default=0)) / 1_000

"""A small random workload that records its history on a live cluster."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from dkv._errors import Code
from dkv._host.output_files import open_output
from dkv._protocol import ops
from dkv._text.escaping import escape
from dkv.client import AsyncClient, RequestError
from dkv_services.admin.monitoring.node_set import create_pinned_client, discover_nodes, query_nodes
from dkv_services.check.linearizability import RecordedOp, write_line
from dkv_services.check.linearizability.recorder import AsyncRecorder, merge_histories
from dkv_services.tool_errors import UnreachableError

# Each client pauses for a random time between operations, to keep the load on the cluster low.
_MAX_PAUSE_S = 0.004
_READERS = 2
# A reader measures its first reads, and asks witnesses only afterwards.
_READS_BEFORE_WITNESSES = 50
_INSPECTION_S = 1.0  # A frozen node delays the start by this much.


class _ReadCounts(NamedTuple):
    total: int
    witnessed: int


class WorkloadResult(NamedTuple):
    """What a workload recorded.

    Attributes:
        history: The operations of all clients, ordered by call time.
        rejected: The number of operations that were rejected, not counting failed conditions.
        errors: The errors of all clients.
        unresponsive_nodes: The nodes at which no operation completed.
        witnessed_reads: The number of reads whose leader the client has confirmed itself.
        doubt: What the run has failed to test, or an empty string if nothing.
    """

    history: list[RecordedOp]
    rejected: int
    errors: list[RequestError]
    unresponsive_nodes: list[str]
    witnessed_reads: int
    doubt: str


class Workload:
    """Concurrent clients that read and write the same few keys, each pinned to one node.

    Unless `options` pin the client, two more use all nodes, so that their reads are witnessed.
    These only read, because a write would block at a partitioned leader, and miss its stale reads.

    Args:
        options: Keyword arguments for `AsyncClient`.
        prefix: The prefix of the test keys. Everything under it is deleted afterwards.
        clients: The number of pinned clients.
        keys: The number of keys.
        notify: Receives warnings.
    """

    def __init__(
        self,
        options: dict[str, Any],
        prefix: bytes,
        clients: int,
        keys: int,
        notify: Callable[[str], None],
    ) -> None:
        self._options = options
        self._prefix = prefix
        self._clients = clients
        self._keys = [prefix + b"%d" % n for n in range(keys)]
        self._recorders: list[AsyncRecorder] = []
        self._notify = notify

    def record(self, path: Path, seconds: float, *, replace: bool) -> WorkloadResult:
        """Run the workload and save its history, even if the run is interrupted.

        Args:
            path: The history file.
            seconds: The duration of the run.
            replace: Whether to overwrite an existing file.

        Returns:
            The history, in which at least one operation has a known outcome.

        Raises:
            RequestError: No operation completed. This is the last error.
            UnreachableError: No operation completed, and none reported an error.
        """
        interruption: BaseException | None = None
        # Open the file first, so that a bad path is reported before the run.
        with open_output(
            path, replace=replace, secret=False, exists_hint="use --force to overwrite it"
        ) as file:
            try:
                result = asyncio.run(self._run(seconds))
            except BaseException as error:
                if not self._history():
                    # Raising here discards the empty file, which could pass for a valid history.
                    raise
                interruption = error
            file.writelines(f"{write_line(operation)}\n".encode() for operation in self._history())
        if interruption is not None:
            raise interruption
        if any(operation.is_known for operation in result.history):
            return result
        if result.errors:
            raise result.errors[-1]
        raise UnreachableError(
            "no request received a response; check the cluster with `dkvctl status`"
        )

    def _history(self) -> list[RecordedOp]:
        return list(merge_histories(*self._recorders))

    async def _run(self, seconds: float) -> WorkloadResult:
        nodes = await discover_nodes(self._options)
        addresses = {name or address: address for address, name in nodes.items()}
        names = sorted(addresses)
        node_by_client = {index + 1: names[index % len(names)] for index in range(self._clients)}
        reader_count = 0 if self._options["pin"] else _READERS
        expects_witnesses = reader_count > 0 and await self._has_witnesses(list(nodes))
        try:
            deadline = time.monotonic() + seconds
            async with asyncio.TaskGroup() as group:
                for number, name in node_by_client.items():
                    group.create_task(self._run_client(number, addresses[name], deadline))
                readers = [
                    group.create_task(self._run_reader(self._clients + 1 + index, deadline))
                    for index in range(reader_count)
                ]
        finally:
            await self._clean_up()
        errors = [error for recorder in self._recorders for error in recorder.errors]
        history = self._history()
        responsive = {node_by_client.get(int(op.client)) for op in history if op.is_known}
        unresponsive = sorted(set(node_by_client.values()) - responsive)
        rejected = sum(
            error.applied == "no" and error.code is not Code.CONDITION_FAILED for error in errors
        )
        counts = [reader.result() for reader in readers]
        witnessed = sum(count.witnessed for count in counts)
        had_chance = any(count.total > _READS_BEFORE_WITNESSES for count in counts)
        doubt = ""
        if not any(op.is_known and op.op != "get" for op in history):
            doubt = f"no write succeeded: {errors[-1]}" if errors else "no write succeeded"
        elif expects_witnesses and had_chance and not (witnessed or unresponsive):
            doubt = "no follower confirmed a read as a witness; check them with `dkvctl status`"
        return WorkloadResult(history, rejected, errors, unresponsive, witnessed, doubt)

    async def _has_witnesses(self, addresses: list[str]) -> bool:
        """Return whether all nodes respond, support witnesses, and include a voting follower."""

        async def inspect(kv: AsyncClient) -> bool:
            consensus = (await kv.status()).consensus
            is_supported = (await kv.members()).feature_level >= ops.Witness.kind.level
            return is_supported and consensus.role == "follower" and not consensus.is_learner

        answers = (await query_nodes(self._options, addresses, inspect, _INSPECTION_S)).values()
        return True in answers and all(isinstance(answer, bool) for answer in answers)

    async def _run_reader(self, number: int, deadline: float) -> _ReadCounts:
        rng = Random(number)
        async with AsyncClient(**self._options) as kv:
            kv._engine.insist_on_witnesses()
            recorder = AsyncRecorder(kv, number)
            self._recorders.append(recorder)
            await recorder.get(rng.choice(self._keys))  # However short the run.
            while time.monotonic() < deadline:
                await recorder.get(rng.choice(self._keys))
                await asyncio.sleep(rng.uniform(0, _MAX_PAUSE_S))
            return _ReadCounts(len(recorder.history), kv._engine.retries.witnesses.read_count)

    async def _run_client(self, number: int, address: str, deadline: float) -> None:
        rng = Random(number)
        async with create_pinned_client(self._options, address) as kv:
            recorder = AsyncRecorder(kv, number)
            self._recorders.append(recorder)
            count = 0
            await recorder.put(rng.choice(self._keys), b"%d.0" % number)  # However short the run.
            while time.monotonic() < deadline:
                count += 1
                await random_operation(
                    recorder, rng, rng.choice(self._keys), b"%d.%d" % (number, count)
                )
                await asyncio.sleep(rng.uniform(0, _MAX_PAUSE_S))

    async def _clean_up(self) -> None:
        try:
            async with AsyncClient(**self._options) as kv:
                await kv.delete_prefix(self._prefix)
        except RequestError as error:
            self._notify(
                f"warning: could not delete the test keys under {escape(self._prefix)}: {error}"
            )


async def random_operation(recorder: AsyncRecorder, rng: Random, key: bytes, value: bytes) -> None:
    """Perform a random `get`, `put` or `delete`, or a `get` followed by a conditional write.

    Args:
        recorder: Executes and records the operations.
        rng: The source of randomness.
        key: The key to operate on.
        value: A unique value, so that each read identifies the write that it observed.
    """
    choice = rng.random()
    if choice < 0.3:
        await recorder.get(key)
    elif choice < 0.5:
        await recorder.put(key, value)
    elif choice < 0.6:
        await recorder.delete(key)
    else:
        read = await recorder.get(key)
        if read is None or read.revision is None:
            return
        if choice < 0.7 and read.revision:
            await recorder.delete(key, read.revision)
        else:
            should_append = (
                choice > 0.85 and read.read_value is not None and len(read.read_value) < 200
            )
            new_value = (read.read_value or b"") + b"," + value if should_append else value
            await recorder.put(key, new_value, read.revision)

"""Run an external command for the events of a watch, one by one or in batches.

Besides changes of keys, the command may receive a "reset" event. It means that the watch has missed
changes, and that a listing of all current keys follows. `Event.last` marks the final event of a
revision or of such a listing, and a batch becomes ready when that event arrives.
"""

import asyncio
import math
import os
from collections.abc import AsyncIterator, Callable
from typing import Any

from msgspec.structs import replace

from dkv._host.clock import lease_clock
from dkv._host.signals import receive_signals
from dkv._text.escaping import escape
from dkv.client import Event
from dkv_services.formatting.items import watch_event_to_json
from dkv_services.formatting.json_values import dump_json
from dkv_services.formatting.text import format_lease_id
from dkv_services.supervisor.guarded_command import GuardedCommand
from dkv_services.tool_errors import AbortedError

# After a signal, the command has this long to exit before it receives SIGTERM.
_SHUTDOWN_TIMEOUT_S = 5.0
# The time between SIGTERM and SIGKILL.
_GRACE_S = 1.0


class WatchRunner:
    """Runs a command for watch events, never more than one instance at a time.

    Args:
        command: The program and its arguments.
        log: Receives a message whenever the command fails.
    """

    def __init__(self, command: list[str], log: Callable[[str], None]) -> None:
        self._log = log
        self._argv = command
        self._running_command: GuardedCommand | None = None
        self._deadline = math.inf  # Becomes finite when a signal arrives.
        self._task: asyncio.Task[Any] | None = None

    async def run(self, events: AsyncIterator[Event], in_batches: bool) -> None:
        """Handle events until the iterator is exhausted.

        Args:
            events: The watch. Its exceptions propagate.
            in_batches: Run the command once for all waiting events, instead of once per event.

        Raises:
            AbortedError: The process received a signal.
        """
        self._task = asyncio.current_task()
        receive_signals(asyncio.get_running_loop(), self._handle_signal)
        try:
            if in_batches:
                await self._run_batches(events)
            else:
                await self._run_each(events)
        except asyncio.CancelledError:
            raise AbortedError("interrupted") from None

    async def _run_each(self, events: AsyncIterator[Event]) -> None:
        async for event in events:
            if event.kind == "progress":
                continue
            variables = {
                "DKV_EVENT": event.kind,
                "DKV_MOD_REVISION": str(event.mod_revision),
                "DKV_STORE_REVISION": str(event.store_revision),
                "DKV_KEY": os.fsdecode(event.key.replace(b"\0", b"\\x00")),
                "DKV_KEY_HEX": event.key.hex(),
                "DKV_KEY_VERSION": str(event.version),
                "DKV_CREATE_REVISION": str(event.create_revision),
                "DKV_AUTHOR": event.author,
                "DKV_TIMESTAMP_MS": str(event.timestamp_ms),
                "DKV_LEASE": format_lease_id(event.lease) or "",
                "DKV_LAST": str(int(event.last)),
            }
            trigger = f'key "{escape(event.key)}" at revision {event.mod_revision}'
            await self._run_command(variables, event.value or b"", trigger)

    async def _run_batches(self, events: AsyncIterator[Event]) -> None:
        """Collect events while the command runs, and pass them to its next run.

        Only the latest event per key is kept, so memory stays bounded however slow the command is.
        """
        changes: dict[bytes, Event] = {}  # A reset event is stored under the empty key.
        revision = 0
        batch_ready = asyncio.Event()

        async def collect() -> None:
            nonlocal revision
            async for event in events:
                if event.kind == "reset":
                    changes.clear()
                if event.kind != "progress":
                    oldest = changes.pop(event.key, event)
                    changes[event.key] = replace(event, prev_kv=oldest.prev_kv)
                revision = event.store_revision
                if event.last:
                    batch_ready.set()

        collect_task = asyncio.create_task(collect())
        collect_task.add_done_callback(lambda _task: batch_ready.set())
        try:
            while changes or not collect_task.done():
                await batch_ready.wait()
                if not collect_task.done():
                    batch_ready.clear()
                elif not changes:
                    break
                batch = [replace(event, last=False) for event in changes.values()]
                if batch:
                    batch[-1] = replace(batch[-1], last=True)
                changes.clear()
                lines = "".join(f"{dump_json(watch_event_to_json(event))}\n" for event in batch)
                variables = {"DKV_STORE_REVISION": str(revision)}
                await self._run_command(variables, lines.encode(), f"revision {revision}")
            collect_task.result()
        finally:
            collect_task.cancel()

    async def _run_command(self, variables: dict[str, str], stdin: bytes, trigger: str) -> None:
        self._running_command = GuardedCommand(
            self._argv, variables, self._get_remaining_s, _GRACE_S, stdin
        )
        report = await self._running_command.wait()
        self._running_command = None
        if self._deadline < math.inf:
            raise AbortedError("interrupted")
        if report.exit_code:
            program = escape(self._argv[0])
            self._log(f"{program} exited with code {report.exit_code} while handling {trigger}")

    def _get_remaining_s(self) -> float:
        return self._deadline - lease_clock()

    def _handle_signal(self, signum: int) -> None:
        if self._running_command is not None:
            self._deadline = min(self._deadline, lease_clock() + _SHUTDOWN_TIMEOUT_S)
            self._running_command.forward_signal(signum)
        elif self._task is not None and not self._task.cancelling():
            self._task.cancel()

"""Run the command of `dkvctl watch` for each event, or for all that came during its last run."""

import asyncio
import math
import os
from collections.abc import AsyncIterator
from typing import Any

import click

from dkv.client import Event
from dkv.formatting.items import watch_event_to_json
from dkv.formatting.json_values import dump_json
from dkv.formatting.text import escape, format_lease_id
from dkv_cli.ctl.run_command import guard
from dkv_cli.ctl.run_command.guard_control import Guarded
from dkv_cli.ctl.run_command.signals import receive_signals
from dkv_cli.output import print_note

_CLEAN_UP_S = 5.0  # for the command, after the signal that ends the watch
_GRACE_S = 1.0  # from SIGTERM to SIGKILL, for what is left then


class Reactor:
    """Runs `command`, never twice at the same time. Any signal of `receive_signals` ends it."""

    def __init__(self, command: list[str]) -> None:
        self._words = command
        self._command: Guarded | None = None  # while it runs
        self._deadline = math.inf
        self._task: asyncio.Task[Any] | None = None

    async def run(self, events: AsyncIterator[Event], in_batches: bool) -> None:
        """Run until the events end. Raises what they raise, and `click.Abort` after a signal."""
        self._task = asyncio.current_task()
        receive_signals(self._signalled)
        try:
            await (self._run_batches if in_batches else self._run_each)(events)
        except asyncio.CancelledError:
            raise click.Abort from None

    async def _run_each(self, events: AsyncIterator[Event]) -> None:
        async for event in events:
            if event.kind == "progress":
                continue
            variables = {
                "DKV_EVENT": event.kind,
                "DKV_REVISION": str(event.revision),
                "DKV_KEY": os.fsdecode(event.key.replace(b"\0", b"\\x00")),
                "DKV_KEY_HEX": event.key.hex(),
                "DKV_KEY_VERSION": str(event.version),
                "DKV_CREATED": str(event.created),
                "DKV_AUTHOR": event.author,
                "DKV_WALL": str(event.wall),
                "DKV_LEASE": format_lease_id(event.lease) or "",
                "DKV_LAST": str(int(event.last)),
            }
            about = f"{escape(event.key)}, revision {event.revision}"
            await self._run(variables, event.value or b"", about)

    async def _run_batches(self, events: AsyncIterator[Event]) -> None:
        """Go on reading while the command runs. Only the newest event of a key is kept, so a slow
        command needs no more memory than the keys do."""
        changes: dict[bytes, Event] = {}  # a reset has the empty key
        revision = 0
        is_due = asyncio.Event()

        async def collect() -> None:
            nonlocal revision
            async for event in events:
                if event.kind == "reset":
                    changes.clear()
                if event.kind != "progress":
                    oldest = changes.pop(event.key, event)
                    changes[event.key] = event._replace(previous=oldest.previous)
                revision = max(revision, event.revision) if event.key else event.revision
                if event.last:
                    is_due.set()

        collecting = asyncio.create_task(collect())
        collecting.add_done_callback(lambda _task: is_due.set())
        try:
            while changes or not collecting.done():
                await is_due.wait()
                if not collecting.done():
                    is_due.clear()
                elif not changes:
                    break
                batch = [event._replace(last=False) for event in changes.values()]
                batch[-1:] = [event._replace(last=True) for event in batch[-1:]]
                changes.clear()
                lines = "".join(f"{dump_json(watch_event_to_json(event))}\n" for event in batch)
                variables = {"DKV_REVISION": str(revision)}
                await self._run(variables, lines.encode(), f"revision {revision}")
            collecting.result()
        finally:
            collecting.cancel()

    async def _run(self, variables: dict[str, str], given: bytes, about: str) -> None:
        self._command = Guarded(self._words, variables, self._left, _GRACE_S, given)
        code = await self._command.wait()
        self._command = None
        if self._deadline < math.inf:
            raise click.Abort
        if code:
            print_note(f"{escape(self._words[0])} ended with exit code {code} for {about}")

    def _left(self) -> float:
        return self._deadline - guard.now()

    def _signalled(self, number: int) -> None:
        if self._command is not None:
            self._deadline = min(self._deadline, guard.now() + _CLEAN_UP_S)
            self._command.pass_on(number)
        elif self._task is not None and not self._task.cancelling():
            self._task.cancel()

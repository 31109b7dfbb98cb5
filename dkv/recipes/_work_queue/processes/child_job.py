"""`ProcessJob`: what a handler receives in a child process."""

import threading
from typing import Any
lazy import asyncio
lazy import json

from dkv._compat.process_identity import current_process
from dkv.client import LeaseLost
from dkv.recipes._work_queue.processes.errors import JobKilled
from dkv.recipes._work_queue.processes.messages import (
    Announce,
    Method,
    ParentChannel,
    Run,
    Succeeded,
)
from dkv.recipes._work_queue.processes.options import check_time_limit
from dkv.recipes._work_queue.reason import FAIL_CALLED, Reason, describe_failure
lazy from dkv import lowlevel
lazy from dkv.client import Compare, Do


class ProcessJob:
    """A job of `dkvctl queue work`. It has the attributes and methods of `Job`.

    The worker's parent process holds the claim, and carries out each call. In an `async` handler,
    write `await` before `ack`, `retry`, `fail` and `release`. The job belongs to the handler's
    process until the handler returns.

    Attributes:
        lost: A `threading.Event` that stays unset, because a job that loses its claim is killed.
    """

    def __init__(self, run: Run, channel: ParentChannel) -> None:
        self.id = run.id
        self.queue = run.queue
        self.value = run.value
        self.attempt = run.attempt
        self.interrupted = run.interrupted
        self.token = run.token
        self.lost = threading.Event()
        self._channel = channel
        self._owner_process = current_process()
        self._is_over = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def __repr__(self) -> str:
        return f"<job {self.id} of queue {self.queue!r}, attempt {self.attempt}>"

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parse the value as JSON, as `Job.json` does."""
        return json.loads(self.value)

    @property
    def remaining(self) -> float:
        """Seconds for which the claim is guaranteed not to expire, or 0 if it has ended."""
        return float(self._call("remaining") or 0)

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only until this claim ends."""
        when, _then = lowlevel.unpack_transaction(self._call("held", is_required=True))
        return lowlevel.AllOf(*when)

    def ack(self, *operations: Do) -> Any:
        """Acknowledge the job, and commit `operations` with that, as `Job.ack` does."""
        try:
            packed = lowlevel.pack_transaction(then=operations) if operations else b""
        except Exception as error:
            # The parent must see the call fail, or it would acknowledge the job without the writes.
            try:
                self._call("ack", None)
            except TypeError:
                if not all(isinstance(operation, Do) for operation in operations):
                    raise
            raise error
        return self._as_result(self._call("ack", packed, is_required=True))

    def retry(self, delay: float | None = None) -> Any:
        """Count this attempt as failed, and let the job wait, as `Job.retry` does."""
        is_plain = delay is None or isinstance(delay, int | float)
        return self._as_result(self._call("retry", delay if is_plain else repr(delay)))

    def fail(self, error: BaseException | None = None) -> Any:
        """Move the job to the dead-letter queue, as `Job.fail` does."""
        reason: Reason | None = None
        if error is None:
            reason = Reason(FAIL_CALLED)
        elif isinstance(error, JobKilled):
            reason = Reason(str(error))
        elif isinstance(error, BaseException):
            reason = describe_failure(error)
        return self._as_result(self._call("fail", reason or repr(error)))

    def release(self) -> Any:
        """Return the job to its place without using an attempt, as `Job.release` does."""
        return self._as_result(self._call("release"))

    def announce(self, name: str | None = None, time_limit: float | None = None) -> None:
        """Tell the worker what this job is. An argument that is None changes nothing.

        Args:
            name: What the job's line in the log calls it, beside its id.
            time_limit: Its own time limit, in seconds from its start. `math.inf` means none.

        Raises:
            Invalid: `time_limit` is not a positive number.
        """
        check_time_limit(time_limit)
        self._send(Announce(name and str(name), time_limit))

    def mark_succeeded(self) -> None:
        """Have the job acknowledged even if the rest of its handler crashes or takes too long."""
        self._send(Succeeded())

    def ask(self, request: object) -> Any:
        """Return or raise what the `answer` of `run_worker` does."""
        return self._call("ask", request, is_required=True)

    def expect_awaits(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let the methods return something that a coroutine on this loop can await."""
        self._loop = loop

    def close(self) -> None:
        """Keep the threads that the handler leaves behind from acting on the next job."""
        with self._channel.lock:
            self._is_over = True

    def _send(self, message: Announce | Succeeded) -> None:
        if self._owner_process == current_process():
            with self._channel.lock:
                if not self._is_over:
                    self._channel.send(message)

    def _call(self, method: Method, argument: object = None, *, is_required: bool = False) -> Any:
        # In a forked process, the lock may belong to a thread that does not exist there.
        if self._owner_process == current_process():
            with self._channel.lock:
                if not self._is_over:
                    return self._channel.call(method, argument)
        if is_required:
            raise LeaseLost(f"cannot use {self!r} in another process, or after its handler's end")
        return None

    def _as_result(self, result: None) -> asyncio.Future[None] | None:
        """Return what `await` needs. The call is over, so a forgotten `await` does no harm."""
        if self._loop is None:
            return result
        future = self._loop.create_future()
        future.set_result(result)
        return future

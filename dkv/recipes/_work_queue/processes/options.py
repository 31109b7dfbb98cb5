"""`ProcessOptions`: what a process worker runs, and within which limits."""

from typing import NamedTuple

from dkv._text.escaping import quote_key
from dkv.client import Code, Invalid
from dkv.recipes._checks import check_count, check_seconds

# An outage that outlasts the TTL kills the running jobs, so it is longer than that of `WorkQueue`.
DEFAULT_TTL_S = 30.0


class ProcessOptions(NamedTuple):
    """The options of a process worker. Each function is named as `MODULE:FUNCTION`.

    Attributes:
        handler: The function or coroutine function that is called with each `ProcessJob`.
        processes: The number of children.
        time_limit: The seconds after which a job is killed, unless it announces another limit.
        max_memory: The resident bytes above which a child is replaced after its job.
        shutdown_timeout: The seconds for which a stopping worker lets its jobs finish.
        setup: A function that each child calls without arguments, before it imports the others.
        on_killed: A function that is called with a job and a `JobKilled`, in the child that
            replaces the killed one. Unless it ends the claim, the job is retried.
    """

    handler: str
    processes: int = 1
    time_limit: float | None = None
    max_memory: int | None = None
    shutdown_timeout: float | None = None
    setup: str | None = None
    on_killed: str | None = None

    def check(self) -> None:
        """Raise `Invalid` if an option is malformed or out of range."""
        for path in (self.handler, self.setup, self.on_killed):
            if path is not None:
                _check_function_path(path)
        check_count("processes", self.processes)
        check_time_limit(self.time_limit)
        if self.max_memory is not None:
            check_count("max_memory", self.max_memory)


def check_time_limit(seconds: float | None) -> None:
    """Raise `Invalid` unless an argument is None or a positive number."""
    if seconds is not None:
        check_seconds("time_limit", seconds)
        if not seconds:
            raise Invalid(Code.BAD_REQUEST, "`time_limit` is 0; omit it for no limit")


def _check_function_path(path: str) -> None:
    module, _, function = path.partition(":")
    if module.endswith(".py") or not all(
        name.isidentifier() for name in f"{module}.{function}".split(".")
    ):
        raise Invalid(
            Code.BAD_REQUEST,
            f"{quote_key(path)} does not name a function; write MODULE:FUNCTION, such as "
            "shop.jobs:handle for the function `handle` in shop/jobs.py",
        )

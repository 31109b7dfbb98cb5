"""`TaskCall`: the value of a job, which says what task to run."""

import json
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

# Seconds since 1970. The bound is in the year 5138, so that any time zone can show the time.
UnixTime = Annotated[float, Meta(ge=0, le=1e11)]


class TaskCall(Struct, frozen=True):
    """A task and its arguments. It is stored as a JSON object, in which the name comes first.

    A task's options are not stored, so a deployment changes them for the waiting jobs too.

    Attributes:
        task: The task's module and name, such as "shop.tasks.report".
        args: Its positional arguments.
        kwargs: Its keyword arguments.
        enqueued_at: When it was enqueued.
        run_after: The time before which it was not to run.
    """

    task: Annotated[str, Meta(max_length=1_000)]
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    enqueued_at: UnixTime | None = None
    run_after: UnixTime | None = None


def encode(record: Struct) -> bytes:
    """Return a record as JSON. Unlike msgspec's encoder, this keeps all that Django accepts.

    That includes NaN, surrogates, and subclasses of `str`, such as `SafeString`.
    """
    fields = {
        name: value for name, value in msgspec.structs.asdict(record).items() if value is not None
    }
    return json.dumps(fields, separators=(",", ":")).encode()


def parse_call(value: bytes) -> TaskCall | None:
    """Decode a job's value, or return None if it is something else."""
    try:
        return msgspec.convert(json.loads(value.decode()), TaskCall)
    except ValueError, RecursionError:
        return None

"""Writes a crash dump when an actor fails: its last batch of messages, as Python source.

The file has mode 0600 because, unlike the log, it contains clients' keys and values. Password
hashes and secret keys are redacted, because the file is meant to be attached to bug reports.
"""

import os
import textwrap
import time
import traceback
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import asdict

from dkv._text.redaction import REDACTED, redact

_TEMPLATE = """\
# {node}: the {actor} actor failed on {when}.
#
{trace}#
# This file may contain keys and values written by clients. Review it before sharing it. To
# reproduce the crash, build the actors on a copy of the data directory {directory}
# (see actors/dkv_actors/runtime/assembly.py), and call the {actor} actor's `handle` with BATCH.

from dkv_actors.core.messages.entries import *  # noqa: F403
from dkv_actors.core.messages.messages import *  # noqa: F403

BATCH = [
{messages}]
"""


class ActorFailed(NamedTuple):
    """An actor raised an exception while it handled this batch."""

    actor: str
    batch: list[Any]
    error: BaseException


class ActorCrashError(Exception):
    """An actor raised an unexpected exception, which is a bug.

    Args:
        actor: The actor's name.
        error: The exception.
        path: The crash dump, or None if it could not be written.
    """

    def __init__(self, actor: str, error: BaseException, path: Path | None) -> None:
        dump_hint = f"; crash dump written to {path}" if path else ""
        super().__init__(
            f"internal error in the {actor} actor: {type(error).__name__}: {error}{dump_hint}"
        )


def write_crash_dump(
    directory: Path, node: str, actor: str, batch: list[Any], error: BaseException
) -> Path | None:
    """Write the dump into `directory`. Returns its path, or None if it could not be written."""
    when = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path = directory / f"crash-{actor}-{when}.py"
    text = _TEMPLATE.format(
        node=node,
        actor=actor,
        when=when,
        trace=textwrap.indent(redact("".join(traceback.format_exception(error))), "# "),
        messages="".join(f"    {_source(msg)},\n" for msg in batch),
        directory=directory,
    )
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(text.encode(errors="backslashreplace"))
    except OSError:
        return None
    return path


def _source(value: Any) -> str:
    """Like `repr`, but redact secrets and produce valid source for enum members."""
    if isinstance(value, Struct):
        fields = [f"{name}={_source(field)}" for name, field in asdict(value).items()]
        return f"{type(value).__name__}({', '.join(fields)})"
    if isinstance(value, tuple):
        kind = "" if type(value) is tuple else type(value).__name__
        return f"{kind}({''.join(f'{_source(field)}, ' for field in value)})"
    source = repr(value.value if isinstance(value, Enum) else value)
    if redact(source) != source:
        return repr(REDACTED.encode() if isinstance(value, bytes) else REDACTED)
    return source

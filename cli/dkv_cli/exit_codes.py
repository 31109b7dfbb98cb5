"""The exit codes of `dkvctl`, and the sentence that ends a run instead of a traceback.

Owns: the table of exit codes, and which error leads to which.

    0 done                      5 unavailable: it was not done
    1 a bug                     6 unknown: it may have been done
    2 wrong usage or files      7 denied
    3 not found                 8 a node is unhealthy
    4 condition not met,        126, 127 a COMMAND cannot be started, or is not found
      or partly done            130 interrupted
"""

from enum import IntEnum

import click

from dkv import tool_errors
from dkv.errors import (
    Code,
    ConditionFailed,
    Denied,
    DkvError,
    Invalid,
    LeaseLost,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv.formatting.text import join_sentences


class Exit(IntEnum):
    DONE = 0
    BUG = 1
    USAGE = 2
    NOT_FOUND = 3
    UNMET = 4
    UNAVAILABLE = 5
    UNKNOWN = 6
    DENIED = 7
    UNHEALTHY = 8
    NOT_STARTED = 126
    NO_PROGRAM = 127
    INTERRUPTED = 130


class CommandError(click.ClickException):
    """Ends the run with a sentence on stderr and an exit code."""

    def __init__(self, message: str, code: Exit) -> None:
        super().__init__(message)
        self.exit_code = int(code)  # type: ignore[misc]


_BY_CLASS: tuple[tuple[type[DkvError], Exit], ...] = (
    (ConditionFailed, Exit.UNMET),
    (Denied, Exit.DENIED),
    (Unavailable, Exit.UNAVAILABLE),
    (Invalid, Exit.USAGE),
    (Uncertain, Exit.UNKNOWN),
    (LeaseLost, Exit.UNKNOWN),
    (tool_errors.NotFoundError, Exit.NOT_FOUND),
    (tool_errors.PreconditionError, Exit.UNMET),
    (tool_errors.UnreachableError, Exit.UNAVAILABLE),
    (tool_errors.OutcomeUnknownError, Exit.UNKNOWN),
    (tool_errors.AccessDeniedError, Exit.DENIED),
    (tool_errors.UnhealthyError, Exit.UNHEALTHY),
    (tool_errors.ProgramStartError, Exit.NOT_STARTED),
    (tool_errors.ProgramNotFoundError, Exit.NO_PROGRAM),
    (tool_errors.AbortedError, Exit.INTERRUPTED),
)
_BY_CODE = {
    Code.COMPACTED: Exit.UNMET,
    Code.FUTURE_REVISION: Exit.UNMET,
    Code.NO_SUCH_LEASE: Exit.NOT_FOUND,
    Code.CERTIFICATE_EXPIRED: Exit.DENIED,
    Code.NO_SUCH_MEMBER: Exit.NOT_FOUND,
    Code.ALREADY_MEMBER: Exit.UNMET,
    Code.NOT_A_LEARNER: Exit.UNMET,
    Code.NOT_CAUGHT_UP: Exit.UNMET,
    Code.QUORUM_AT_RISK: Exit.UNMET,
    Code.MEMBERS_FULL: Exit.UNMET,
    Code.CANNOT_GROW: Exit.UNMET,
    Code.SUCCESSOR_UNFIT: Exit.UNMET,
    Code.NEWER_NEEDED: Exit.UNMET,
}


def exit_code_for(error: DkvError) -> Exit:
    """The exit code for a refused request, or for a problem with settings, files or certificates
    on this machine."""
    code = getattr(error, "code", None)
    if code in _BY_CODE and not isinstance(error, Uncertain):
        return _BY_CODE[code]
    for kind, ending in _BY_CLASS:
        if isinstance(error, kind):
            return ending
    return Exit.UNAVAILABLE if isinstance(error, RequestError) else Exit.USAGE


def to_command_error(error: DkvError) -> CommandError:
    """The sentence and exit code with which an error ends the run."""
    message = str(error)
    if isinstance(error, ConditionFailed):
        at = f"is at revision {error.key_revision}" if error.key_revision else "does not exist"
        message = join_sentences(f"nothing was changed: the key {at}", message)
    if isinstance(error, Uncertain):
        advice = "Read before you decide, or repeat the command if doing it twice does no harm."
        message = join_sentences(message, advice)
    return CommandError(message, exit_code_for(error))

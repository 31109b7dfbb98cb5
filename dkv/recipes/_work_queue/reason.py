"""`Reason`: why a job has failed."""

import sys
from traceback import walk_tb
from types import FrameType

from msgspec import Struct

INTERRUPTED = "interrupted"
RETRY_CALLED = "retry called"
FAIL_CALLED = "fail called"
_MAX_LOCATION_LENGTH = 300


class Reason(Struct, frozen=True):
    """Why a job's last attempt has failed. It is stored as JSON.

    It lacks the exception's message, which may quote a secret.

    Attributes:
        error: The name of the exception's type, `INTERRUPTED`, `RETRY_CALLED` or `FAIL_CALLED`.
        location: The file, line and function that raised the exception, outside libraries if
            possible.
        host: The worker's host name and process id. It is empty if that is not known.
        time_ms: The Unix time at which the job became a dead letter, or 0 for a retry. For a job
            that is postponed without an attempt, it is the time from which that has waited.
    """

    error: str = ""
    location: str = ""
    host: str = ""
    time_ms: int = 0


def describe_failure(error: BaseException) -> Reason:
    """Return the part of a reason that an exception knows, without keeping its frames alive."""
    location = own_location = ""
    for frame, line in walk_tb(error.__traceback__):
        location = f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}"
        if not _is_in_library(frame):
            own_location = location
    location = own_location or location
    return Reason(
        escape_surrogates(type(error).__name__), escape_surrogates(location[-_MAX_LOCATION_LENGTH:])
    )


def _is_in_library(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = "site-packages" in frame.f_code.co_filename
    return is_installed or package == "dkv" or package in sys.stdlib_module_names


def escape_surrogates(text: str) -> str:
    """Escape the surrogates of a file name, which JSON cannot hold."""
    return text.encode(errors="backslashreplace").decode()

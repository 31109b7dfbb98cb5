"""Exceptions of the operator tools, such as membership changes, imports and health checks.

A `RequestError` describes one failed request. These exceptions describe the failure of a whole
task. `dkvctl` prints the message and maps each class to an exit code.
"""

from dkv._errors import DkvError


class ToolError(DkvError):
    """Base class of the exceptions in this module."""


class NotFoundError(ToolError):
    """The named key, member or node does not exist."""


class PreconditionError(ToolError):
    """The task was refused or only partly done, because a condition was not met."""


class UnreachableError(ToolError):
    """The task was not done, because the cluster did not respond."""


class OutcomeUnknownError(ToolError):
    """The task may or may not have been completed."""


class AccessDeniedError(ToolError):
    """The credentials do not permit the task."""


class UnhealthyError(ToolError):
    """A node or the cluster failed a check."""


class ProgramStartError(ToolError):
    """An external program exists but could not be executed."""


class ProgramNotFoundError(ToolError):
    """An external program does not exist."""


class ProgramFailedError(ToolError):
    """An external program exited with a code other than 0."""


class AbortedError(ToolError):
    """A signal interrupted the task."""

"""The query parameters and response formats of etcd's HTTP health probes.

The node imports this module for --metrics-address, so it must not depend on the port's libraries.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple, Self
from urllib.parse import parse_qs

DATA_CORRUPTION = "data_corruption"
SERIALIZABLE_READ = "serializable_read"
LINEARIZABLE_READ = "linearizable_read"


class ProbeQuery(NamedTuple):
    """A probe's query parameters.

    Attributes:
        excluded: The alarms or checks to ignore.
        is_serializable: Whether /health should succeed without a leader.
        is_verbose: Whether to list the checks even if all of them pass.
    """

    excluded: frozenset[str]
    is_serializable: bool
    is_verbose: bool

    @classmethod
    def parse(cls, query: str) -> Self:
        """Parse the part of a URL after the question mark. Unknown parameters are ignored."""
        parameters = parse_qs(query, keep_blank_values=True)
        return cls(
            excluded=frozenset(parameters.get("exclude", ())),
            is_serializable=parameters.get("serializable", [""])[0] == "true",
            is_verbose="verbose" in parameters,
        )


class HttpResponse(NamedTuple):
    """A complete response, independent of the HTTP version."""

    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


def health_response(
    query: ProbeQuery, problem: str, *, lacks_space: bool, has_leader: bool
) -> HttpResponse:
    """Return the JSON response to /health, with etcd's precedence among the reasons.

    Args:
        query: The probe's parameters.
        problem: Why the node cannot serve the kind of read that `query` asks for, or "".
        lacks_space: Whether the node has the NOSPACE alarm.
        has_leader: Whether the node knows a leader.
    """
    reason = problem
    if lacks_space and "NOSPACE" not in query.excluded:
        reason = "ALARM NOSPACE"
    elif problem and not has_leader and not query.is_serializable:
        reason = "RAFT NO LEADER"
    document = {"health": "false", "reason": reason} if reason else {"health": "true"}
    body = json.dumps(document, separators=(",", ":")).encode()
    return HttpResponse(503 if reason else 200, body, "application/json")


def checks_response(query: ProbeQuery, problems: Mapping[str, str]) -> HttpResponse:
    """Return the text response to /livez or /readyz, given each check's problem or ""."""
    details = "".join(
        f"[-]{check} failed: {problem}\n" if problem else f"[+]{check} ok\n"
        for check, problem in problems.items()
    ).encode()
    if any(problems.values()):
        return HttpResponse(503, details)
    return HttpResponse(200, details + b"ok\n" if query.is_verbose else b"ok\n")

"""The Helm chart's preStop hook, which keeps a scaled-down pod voting until it has been removed.

`kubectl apply` and Argo CD shrink the StatefulSet at the same time as they start the membership
change. If the surplus pods stopped at once, the remaining ones might lack the quorum to remove
them. Kubernetes sends SIGTERM only after this hook returns, or when the grace period expires.

A removed node exits by itself, which also ends the hook. An ordinary restart is not delayed.
"""

import json
import os
import ssl
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

# These must match kubernetes/dkv/templates/nodes.yaml.
_CREDENTIALS = Path("/kubernetes-api")
_MEMBERS_ANNOTATION = "dkv/members"
_METRICS_PORT = 9464

_REQUEST_TIMEOUT_S = 3
_POLL_INTERVAL_S = 1
_MAX_API_ATTEMPTS = 3
# Enough to outlast an election. A node that is unready for longer is not part of a working quorum.
_MAX_UNREADY_POLLS = 10


def wait_for_removal(
    ordinal: int,
    fetch_member_count: Callable[[], int | None],
    is_ready: Callable[[], bool],
    sleep: Callable[[float], object] = time.sleep,
) -> bool:
    """Block while this pod is being scaled down, but is still a working member.

    Args:
        ordinal: The pod's number in its StatefulSet.
        fetch_member_count: Returns the desired number of members, or None if the request failed.
        is_ready: Returns whether the node is part of a cluster that has a quorum.
        sleep: Waits for a number of seconds.

    Returns:
        False if the desired number of members could not be determined.
    """
    for _ in range(_MAX_API_ATTEMPTS):
        if member_count := fetch_member_count():
            break
        sleep(_POLL_INTERVAL_S)
    else:
        return False
    unready_polls = 0
    while ordinal >= member_count and unready_polls < _MAX_UNREADY_POLLS:
        unready_polls = 0 if is_ready() else unready_polls + 1
        sleep(_POLL_INTERVAL_S)
        # The scale-down may have been reverted.
        member_count = fetch_member_count() or member_count
    return True


def _get(connection: HTTPConnection, path: str, headers: dict[str, str]) -> bytes | None:
    """Return the body of a successful response, or None."""
    try:
        with closing(connection):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.read() if response.status == HTTPStatus.OK else None
    except OSError, HTTPException:
        return None


def _fetch_member_count(stateful_set: str) -> int | None:
    connection = HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=_REQUEST_TIMEOUT_S,
        context=ssl.create_default_context(cafile=_CREDENTIALS / "ca.crt"),
    )
    token = (_CREDENTIALS / "token").read_text(encoding="ascii")
    path = f"/apis/apps/v1/namespaces/{os.environ['NAMESPACE']}/statefulsets/{stateful_set}"
    body = _get(connection, path, {"Authorization": f"Bearer {token}"})
    # `spec.replicas` would be wrong, because `kubectl scale` changes it without removing members.
    return int(json.loads(body)["metadata"]["annotations"][_MEMBERS_ANNOTATION]) if body else None


def _is_ready() -> bool:
    connection = HTTPConnection("127.0.0.1", _METRICS_PORT, timeout=_REQUEST_TIMEOUT_S)
    return _get(connection, "/readyz", {}) is not None


def main() -> None:
    """Run the hook. If it fails, Kubernetes records an event and stops the pod."""
    stateful_set, _, ordinal = os.environ["DKV_NAME"].rpartition("-")
    if not wait_for_removal(int(ordinal), partial(_fetch_member_count, stateful_set), _is_ready):
        sys.exit(
            f"cannot read StatefulSet {stateful_set}; unless it was deleted, check that the pod "
            "can reach the Kubernetes API and that rbac.create is set"
        )


if __name__ == "__main__":
    main()

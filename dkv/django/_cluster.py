"""Decides which cluster a backend uses, and shares one client for it within a process.

A developer's current context often is production, and a test suite often runs with production's
variables. So that context is never enough, and tests get only a `MemoryCluster` of their process.
"""

import atexit
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from dkv._compat.process_identity import ProcessIdentity, current_process
from dkv._errors import Misconfigured
from dkv._host.clock import WallClock, memory_cluster_clocks
from dkv._input.variable_names import CLIENT_SETTINGS, check_spelling
from dkv.client import Client
from dkv.client._config.access import replace_target_variables
from dkv.client._config.target import VARIABLES
from dkv.django._options import ClusterOptions

_PYTEST_PLUGINS = ("dkv.pytest_plugin", "pytest_django.plugin")
# Django creates a backend for each thread. The clock tells a `MemoryCluster` from an earlier one
# with the same port. There is no lock, because a fork could inherit it while it is held.
_clients: dict[tuple[ClusterOptions, WallClock | None], Client] = {}
# Under test, a process's lock guards its variables and the start of its spare cluster.
_locks: dict[ProcessIdentity, threading.RLock] = {}


def connect(connection: ClusterOptions) -> Client:
    """Return this process's client for a backend's settings. It also works after a fork.

    Raises:
        Misconfigured: No cluster is named, or the credentials are invalid.
    """
    clock = None
    if is_under_test():
        endpoint = _find_test_endpoint(connection)
        connection = ClusterOptions((endpoint,), insecure=True, timeout=connection.timeout)
        clock = memory_cluster_clocks[endpoint]
    if client := _clients.get((connection, clock)):
        return client
    _close_clients_of_finished_tests()
    check_is_named(connection)
    return _clients.setdefault((connection, clock), Client(**connection._asdict()))


def check_is_named(connection: ClusterOptions) -> None:
    """Raise `Misconfigured` unless the settings or the environment name a cluster."""
    names = [VARIABLES[field] for field in ("bundle", "endpoint", "context")]
    if not connection.names_cluster and not any(os.environ.get(name, "").strip() for name in names):
        check_spelling(CLIENT_SETTINGS)
        raise Misconfigured(
            'no cluster is named for the tasks; add "bundle" to the OPTIONS in TASKS, or set '
            "DKVCTL_BUNDLE, DKVCTL_ENDPOINT or DKVCTL_CONTEXT. The current context is not used"
        )


def is_under_test() -> bool:
    """Return whether this process belongs to `manage.py test`, pytest or another test runner."""
    # Django has no public sign of `setup_test_environment`, which every runner calls. Its
    # `mail.outbox` also exists on a server whose mail goes to memory.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    if hasattr(state, "saved_data"):
        return True
    # Applications and test modules are imported before that call.
    if sys.argv[1:2] in (["test"], ["testserver"]):
        program = Path(sys.argv[0])
        name = program.parent.name if program.stem == "__main__" else program.stem
        if name in ("manage", "django-admin", "django"):
            return True
    if any(plugin in sys.modules for plugin in _PYTEST_PLUGINS):
        return True
    # A program that a test starts inherits the variable, and some libraries import pytest.
    if "PYTEST_VERSION" in os.environ and "pytest" in sys.modules:
        return True
    return getattr(sys.modules.get("__main__"), "__package__", None) == "unittest"


@contextmanager
def selecting_test_cluster() -> Iterator[None]:
    """In a test, let `Client()` reach that test's cluster, as it would reach a worker's."""
    if not is_under_test():
        yield
        return
    with _selection:
        yield


class _TestSelection:
    """Names the test's cluster in the environment for as long as any thread runs a task.

    Unlike a context variable, the environment also reaches the threads that a task starts.
    """

    def __init__(self) -> None:
        self._task_count = 0
        self._saved: dict[str, str] = {}

    def __enter__(self) -> None:
        with _get_lock():
            if not self._task_count:
                endpoint = _find_test_endpoint(ClusterOptions())
                variables = {VARIABLES["endpoint"]: endpoint, VARIABLES["insecure"]: "1"}
                self._saved = replace_target_variables(variables)
            self._task_count += 1

    def __exit__(self, *_error: object) -> None:
        with _get_lock():
            self._task_count -= 1
            if not self._task_count:
                replace_target_variables(self._saved)


_selection = _TestSelection()


def _get_lock() -> threading.RLock:
    return _locks.setdefault(current_process(), threading.RLock())


def _find_test_endpoint(connection: ClusterOptions) -> str:
    """Return the `MemoryCluster` that a test has selected, or else one that nobody sees."""
    with _get_lock():
        for endpoint in (*(connection.endpoints or ()), os.environ.get(VARIABLES["endpoint"])):
            if endpoint is not None and endpoint in memory_cluster_clocks:
                return endpoint
        return _start_spare_cluster(current_process())


@cache
def _start_spare_cluster(_process: ProcessIdentity) -> str:
    from dkv.testing import MemoryCluster  # freezegun would load the server for a `lazy` name.

    cluster = MemoryCluster()
    atexit.register(cluster.close)
    return cluster.endpoint


def _close_clients_of_finished_tests() -> None:
    for key in list(_clients):
        _connection, clock = key
        is_finished = clock is not None and clock not in list(memory_cluster_clocks.values())
        if is_finished and (client := _clients.pop(key, None)):
            # This waits half a second for the cluster that is gone, which no test should pay for.
            threading.Thread(target=client.close).start()

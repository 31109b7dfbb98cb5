"""Assigns tests to suites, and runs them isolated from their user and without Linux capabilities.

Each test belongs to one suite, which `pytest --suite NAME` selects:

    quick     tests without a marker, outside tests/system         (make test)
    ci        tests marked `ci` or `alone`, and tests/system       (make ci, after the quick suite)
    nightly   tests marked `nightly`, and those in containers      (make nightly)

Plain `pytest` runs the quick suite. `pytest PATH` runs all tests under the path, except the
nightly ones.

On Windows, plain `pytest` runs the tests in `_WINDOWS_PATHS`, and skips those marked `posix`.
"""

import gc
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from dkv._host.platforms import IS_WINDOWS
from dkv._host.resources import request_open_files
from tests.support.host.isolation import isolated
from tests.support.host.privileges import drop_capabilities, no_capabilities

_SYSTEM = Path(__file__).parent / "system"
_CONTAINER_PATHS = [_SYSTEM / "compose", _SYSTEM / "kubernetes", _SYSTEM / "systemd"]
_WINDOWS_PATHS = [
    Path(__file__).parent / path
    for path in (
        "system/client_api",
        "system/windows",
        "unit/cli/ctl",
        "unit/cli/test_help_texts.py",
        "unit/cli/test_output.py",
        "unit/dkv/client",
        "unit/dkv/host/test_output_files.py",
        "unit/dkv/recipes",
        "unit/dkv/security",
        "unit/dkv/testing",
        "unit/services/admin",
        "unit/services/backup",
        "unit/services/certs",
    )
]
# Otherwise a move would silently take tests out of their suite.
assert all(path.exists() for path in _CONTAINER_PATHS + _WINDOWS_PATHS)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--suite",
        choices=["quick", "ci", "nightly"],
        help="run only this suite (default: quick, unless paths are given)",
    )


@pytest.hookimpl(trylast=True)  # pytest's own report should still get the user's colours.
def pytest_configure(config: pytest.Config) -> None:
    # A fixture would be too late for what test modules do when they are imported.
    stack = ExitStack()
    config.add_cleanup(stack.close)
    stack.enter_context(isolated())
    gc.set_threshold(50_000)  # With the default, collections take a tenth of the tests' time.


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if collection_path == _SYSTEM and _selected_suites(config) == {"quick"}:
        return True  # Importing these tests takes seconds, and needs more packages.
    if IS_WINDOWS and not any(
        collection_path.is_relative_to(path) or path.is_relative_to(collection_path)
        for path in _WINDOWS_PATHS
    ):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suites = _selected_suites(config)
    selected, deselected = [], []
    for item in items:
        (selected if _suite_of(item) in suites else deselected).append(item)
        if marker := item.get_closest_marker("posix"):
            # Require the reason on every platform, or its absence would show only on Windows.
            assert marker.args, f"{item.nodeid}: the posix marker needs a reason"
            reason = f"not on Windows: {marker.args[0]}"
            item.add_marker(pytest.mark.skipif(IS_WINDOWS, reason=reason))
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def pytest_collection_finish() -> None:
    gc.freeze()  # Otherwise each full collection would visit all modules and tests.


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Explain a run without tests, and fail a nightly part that has skipped all of its tests."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is None:
        return
    suites = _selected_suites(session.config)
    outcomes = reporter.stats.keys() & {"passed", "failed", "skipped"}
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        reporter.write_line(f"No such test in: {', '.join(sorted(suites))}. Try another --suite.")
    elif "nightly" in suites and outcomes == {"skipped"}:
        reporter.write_line("\nError: every test was skipped; install what the reasons below name.")
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def _selected_suites(config: pytest.Config) -> set[str]:
    if suite := config.getoption("suite"):
        return {suite}
    return {"quick", "ci"} if config.getoption("file_or_dir") or IS_WINDOWS else {"quick"}


def _suite_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    if "nightly" in markers or item.path.parent in _CONTAINER_PATHS:
        return "nightly"
    if markers & {"ci", "alone"} or item.path.is_relative_to(_SYSTEM):
        return "ci"
    return "quick"


@pytest.fixture(scope="session", autouse=True)
def _without_capabilities() -> None:
    drop_capabilities()


@pytest.fixture(scope="session", autouse=True)
def _outside_checkout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide the user's `certs/`, `.dkv/` and `.env`, which commands find by relative paths."""
    with chdir(tmp_path_factory.mktemp("cwd")):
        yield


@pytest.fixture(scope="session", autouse=True)
def _without_pytest_options() -> None:
    """Keep options such as --color from a pytest that a test starts. xdist has used them by now."""
    os.environ.pop("PYTEST_ADDOPTS", None)


@pytest.fixture
def enforced_permissions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Make file modes bind the test's thread, even as root in another user's checkout."""
    probe = tmp_path_factory.mktemp("permissions") / "unreadable"
    probe.touch(0)
    with no_capabilities():
        if _is_readable(probe) or not _is_readable(Path(__file__)):
            pytest.skip("this user cannot give up the right to read all files")
        yield


def _is_readable(path: Path) -> bool:
    try:
        path.read_bytes()
    except PermissionError:
        return False
    return True


@pytest.fixture(scope="session", autouse=True)
def _enough_open_files() -> None:
    request_open_files(4_096)


@pytest.fixture(autouse=True)
def _restore_process_state() -> Iterator[None]:
    """Undo what `dkv` and `dkvctl` change when a test runs them in this process.

    Later tests, and the programs that they start, would otherwise inherit it.
    """
    environment = dict(os.environ)
    blocked_signals = None if IS_WINDOWS else signal.pthread_sigmask(signal.SIG_BLOCK, ())
    yield
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment)
    if blocked_signals is not None:
        left_blocked = signal.pthread_sigmask(signal.SIG_SETMASK, blocked_signals)
        # The thread that waits for these signals cannot be stopped.
        assert left_blocked == blocked_signals, "run this command in a subprocess"

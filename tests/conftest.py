"""Assigns tests to suites, and runs all tests without Linux capabilities.

Plain `pytest` runs the quick suite, and `pytest --suite NAME` runs another one:

    quick       tests without a marker, and `smoke` tests in tests/system  (make test)
    system      `slow` tests, and the rest of tests/system                 (make test-system)
    long        `long` tests, and `scalable` tests at full size            (make test-long)
    etcd        `etcd_long` tests                                          (make etcd-test)
    containers  tests that need Docker or Kubernetes                       (make compose-test, ...)

`pytest PATH` runs all tests under the path, but skips those of the long and etcd suites.

On Windows, plain `pytest` runs the tests in `_WINDOWS_PATHS`, and skips those marked `posix`.
"""

from pathlib import Path

import pytest

from dkv.host.platforms import IS_WINDOWS
from dkv.host.resources import request_open_files
from tests.support.privileges import drop_capabilities
from tests.support.sizes import IS_LONG

_SYSTEM = Path(__file__).parent / "system"
_WINDOWS_PATHS = [
    Path(__file__).parent / path
    for path in (
        "system/client_api",
        "system/windows",
        "unit/cli/ctl",
        "unit/cli/test_help_texts.py",
        "unit/cli/test_output.py",
        "unit/dkv/admin",
        "unit/dkv/backup",
        "unit/dkv/client",
        "unit/dkv/host/test_output_files.py",
        "unit/dkv/import_export",
        "unit/dkv/recipes",
        "unit/dkv/security",
        "unit/dkv/testing",
    )
]


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    if IS_WINDOWS and not any(
        collection_path.is_relative_to(path) or path.is_relative_to(collection_path)
        for path in _WINDOWS_PATHS
    ):
        return True
    return None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--suite",
        choices=["quick", "system", "long", "etcd", "containers"],
        help="run only this suite (default: quick, unless paths are given)",
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite = config.getoption("suite")
    if suite is None and not config.getoption("file_or_dir") and not IS_WINDOWS:
        suite = "quick"
    if suite is not None:
        config.hook.pytest_deselected(items=[item for item in items if suite not in _suites(item)])
        items[:] = [item for item in items if suite in _suites(item)]
    for item in items:
        if marker := item.get_closest_marker("posix"):
            # Require the reason on every platform, or its absence would show only on Windows.
            assert marker.args, f"{item.nodeid}: the posix marker needs a reason"
            reason = f"not on Windows: {marker.args[0]}"
            item.add_marker(pytest.mark.skipif(IS_WINDOWS, reason=reason))
        if item.get_closest_marker("long") and not IS_LONG:
            item.add_marker(pytest.mark.skip(reason="needs DKV_LONG=1, which make test-long sets"))
        if item.get_closest_marker("etcd_long") and suite != "etcd":
            item.add_marker(pytest.mark.skip(reason="needs --suite etcd, as in make etcd-test"))


def _suites(item: pytest.Item) -> set[str]:
    """Return the names of the suites that include a test."""
    markers = {marker.name for marker in item.iter_markers()}
    if item.path.parent in (_SYSTEM / "compose", _SYSTEM / "kubernetes") and "smoke" not in markers:
        return {"containers"}
    if "etcd_long" in markers:
        return {"etcd"}
    if "long" in markers:
        return {"long"}
    is_system_test = item.path.is_relative_to(_SYSTEM) and "smoke" not in markers
    suite = "system" if is_system_test or "slow" in markers else "quick"
    return {suite, "long"} if "scalable" in markers else {suite}


@pytest.fixture(scope="session", autouse=True)
def _without_capabilities() -> None:
    drop_capabilities()


@pytest.fixture(scope="session", autouse=True)
def _enough_open_files() -> None:
    request_open_files(4_096)

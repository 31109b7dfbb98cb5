"""A browser and a cluster for each test module."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from tests.support.processes.cluster import Cluster

if TYPE_CHECKING:
    from playwright.sync_api import Browser


# With session scope, Playwright's event loop would break later tests that call `asyncio.run`.
@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    # `make test` loads this file without Playwright installed.
    from tests.support.dashboard.browser import find_chromium, launch_browser

    if find_chromium() is None:
        pytest.skip("chromium is not installed")
    with launch_browser() as browser:
        yield browser


@pytest.fixture(scope="module")
def node_count() -> int:
    """The size of `cluster`. A test module may override this fixture."""
    return 1


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, node_count: int) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("dashboard") / "cluster", node_count) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster

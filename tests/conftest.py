"""Decides which target of `make` runs a test, and runs all tests without capabilities.

make test           every test without the marks `slow` and `long`
make test-system    `slow`. Each test in tests/system has it, unless it is marked `main_path`.
make test-long      `long`, and at their full size those marked `grows`
make etcd-test      `etcd_long`, which no other target runs
"""

import os
from pathlib import Path

import pytest

from tests.support.privileges import drop_capabilities
from tests.support.sizes import IS_LONG

_SYSTEM = Path(__file__).parent / "system"


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.is_relative_to(_SYSTEM) and not item.get_closest_marker("main_path"):
        item.add_marker(pytest.mark.slow)
    if item.get_closest_marker("long") and not IS_LONG:
        item.add_marker(pytest.mark.skip(reason="make test-long runs it, or DKV_LONG=1"))
    if item.get_closest_marker("etcd_long") and not os.environ.get("DKV_ETCD_LONG"):
        item.add_marker(pytest.mark.skip(reason="make etcd-test runs it, or DKV_ETCD_LONG=1"))


@pytest.fixture(scope="session", autouse=True)
def _without_capabilities() -> None:
    drop_capabilities()

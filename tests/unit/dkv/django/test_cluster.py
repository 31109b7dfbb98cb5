"""A backend uses only a cluster that is named, and in a test only one in memory."""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from dkv import Client, Misconfigured
from dkv.client._config.contexts import Context
from dkv.client._config.target import find_for_client
from dkv.django import _cluster
from dkv.django._cluster import connect, is_under_test, selecting_test_cluster
from dkv.django._options import ClusterOptions
from dkv.testing import MemoryCluster

UNNAMED = ClusterOptions()


@pytest.fixture(autouse=True)
def _outside_of_tests(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in _cluster._PYTEST_PLUGINS:
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.delenv("PYTEST_VERSION")
    yield
    while _cluster._clients:
        _cluster._clients.popitem()[1].close()


@pytest.fixture
def production(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    """The cluster of the current context, at an address by which it is not known to be a test's."""
    with MemoryCluster() as cluster:
        cluster.endpoint = cluster.endpoint.replace("127.0.0.1", "localhost")
        context = Context("production", (cluster.endpoint,), insecure=True)
        monkeypatch.setattr("dkv.client._config.target.current_context", lambda: context)
        yield cluster


def select(monkeypatch: pytest.MonkeyPatch, cluster: MemoryCluster) -> None:
    monkeypatch.setenv("DKVCTL_ENDPOINT", cluster.endpoint)
    monkeypatch.setenv("DKVCTL_INSECURE", "1")


@pytest.mark.usefixtures("production")
@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("DKVCTL_INSECURE", "1", "no cluster is named"),
        ("DKVCTL_BUNDLE", " ", "no cluster is named"),
        ("DKVCTL_BUNDEL", "key", "rename it to DKVCTL_BUNDLE"),
    ],
)
def test_current_context_is_not_enough(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str, message: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(Misconfigured, match=message):
        connect(UNNAMED)


@pytest.mark.ci
def test_variables_name_a_cluster(
    monkeypatch: pytest.MonkeyPatch, production: MemoryCluster
) -> None:
    select(monkeypatch, production)
    connect(UNNAMED).put("key", "value")
    assert production.client().get("key")
    assert connect(UNNAMED) is connect(UNNAMED)


@pytest.mark.ci
def test_each_test_gets_its_own_cluster_whatever_the_settings_name(
    monkeypatch: pytest.MonkeyPatch, production: MemoryCluster
) -> None:
    monkeypatch.setattr(sys, "argv", ["manage.py", "test"])
    settings = ClusterOptions((production.endpoint,), insecure=True)
    for _ in range(2):
        with MemoryCluster() as own:
            select(monkeypatch, own)
            connect(settings).add("count")
            assert own.client().get("count").text == "1"
    assert len(_cluster._clients) == 1
    assert not production.client().get("count")


def test_test_without_a_cluster_gets_a_spare_one(
    monkeypatch: pytest.MonkeyPatch, production: MemoryCluster
) -> None:
    monkeypatch.setattr(sys, "argv", ["manage.py", "test"])
    closers = []
    monkeypatch.setattr("atexit.register", closers.append)
    select(monkeypatch, production)
    try:
        with connect(UNNAMED) as kv:
            kv.put("key", "value")
        assert not production.client().get("key")
        with selecting_test_cluster(), Client() as kv:
            assert kv.get("key")
        with Client() as kv:
            assert not kv.get("key")
    finally:
        _cluster._start_spare_cluster.cache_clear()
        for close in closers:
            close()


def test_tasks_of_two_threads_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["manage.py", "test"])
    monkeypatch.setattr(_cluster, "_start_spare_cluster", lambda _process: "127.0.0.1:1")
    monkeypatch.setenv("DKVCTL_BUNDLE", "production.dkvkey")
    before = dict(os.environ)
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(selecting_test_cluster())
        second.enter_context(selecting_test_cluster())
        first.close()
        assert find_for_client().endpoints == ("127.0.0.1:1",)
    assert os.environ == before


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("./manage.py test shop", True),
        ("bin/django-admin test", True),
        ("lib/django/__main__.py test", True),
        ("manage.py dkv_worker test", False),
        ("gunicorn test", False),
        ("lib/mailer/__main__.py test", False),
    ],
)
def test_command_line_shows_a_test(
    monkeypatch: pytest.MonkeyPatch, command: str, expected: bool
) -> None:
    monkeypatch.setattr(sys, "argv", command.split())
    assert is_under_test() == expected


@pytest.mark.parametrize("plugin", ["dkv.pytest_plugin", "pytest_django.plugin"])
def test_plugin_shows_a_test(monkeypatch: pytest.MonkeyPatch, plugin: str) -> None:
    monkeypatch.setitem(sys.modules, plugin, SimpleNamespace())
    assert is_under_test()


def test_runners_without_plugins_show_a_test(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not is_under_test()
    monkeypatch.setenv("PYTEST_VERSION", "9")
    assert is_under_test()
    monkeypatch.delitem(sys.modules, "pytest")
    assert not is_under_test()
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__package__="unittest"))
    assert is_under_test()

"""The pytest plugin, in the test run of an application whose developer has a real cluster."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.ci

FIXTURE_TESTS = """
import asyncio, os, pytest
from anyio.from_thread import start_blocking_portal
from dkv import AsyncClient

async def use(kv):
    async with AsyncClient() as own:
        assert await own.add("n") == 1
    assert await kv.add("n") == 2
    assert await kv.lock("left held").acquire(0)

@pytest.mark.asyncio
async def test_pytest_asyncio(dkv_async_client):
    await use(dkv_async_client)

@pytest.mark.asyncio(loop_scope="module")
async def test_loop_outlives_the_test(dkv_async_client):
    await use(dkv_async_client)

@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_anyio(dkv_async_client, anyio_backend):
    await use(dkv_async_client)

@pytest.fixture
def portal():
    with start_blocking_portal() as portal:
        yield portal

def test_loop_on_another_thread(portal, dkv_async_client):
    portal.call(use, dkv_async_client)

def test_environment_is_restored():
    assert os.environ["DKVCTL_BUNDLE"] == "production.dkvkey"
"""
SHARED_CLUSTER_TESTS = """
import pytest
from conftest import kv

@pytest.mark.parametrize("name", ["a", "b", "a"])
def test_starts_clean(dkv_cluster, dkv_client, name):
    assert kv.add("n") == 1
    assert dkv_client.add("n") == 2
    assert not list(kv.leases()) and not kv.access.rules().users
    other = dkv_cluster.client(name=name, write=["job/"])
    assert other.lock("job").acquire(0)
    assert kv.lock("job").holder().author == name
    dkv_cluster.revoke(name)
    dkv_cluster.disconnect(other)
    dkv_cluster.lose_responses(10**6)
"""
EARLY_CLIENT_TESTS = """
import os, pytest
from dkv import Client, Misconfigured
from dkv.testing import MemoryCluster

real = MemoryCluster()
os.environ.update(DKVCTL_BUNDLE="", DKVCTL_ENDPOINT=real.endpoint, DKVCTL_INSECURE="1")
kv = Client()

def test_with_fixture(dkv_cluster):
    for call in (lambda: kv.add("n"), kv.lock("job").acquire):
        with pytest.raises(Misconfigured, match="dkv_shared_cluster"):
            call()
    assert real.client().count("") == 0

def test_without_fixture():
    with real, kv:
        assert kv.add("n") == 1
"""


def run_pytest(directory: Path, tests: str, *options: str) -> str:
    (directory / "test_application.py").write_text(tests)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "dkv.pytest_plugin", "-W", "error", *options],
        cwd=directory,
        env=os.environ | {"DKVCTL_BUNDLE": "production.dkvkey", "DKVCTL_CONTEXT": "production"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_fixtures_work_with_each_async_runner(tmp_path: Path) -> None:
    pytest.importorskip("pytest_asyncio")
    assert "5 passed" in run_pytest(
        tmp_path, FIXTURE_TESTS, "-o", "asyncio_default_fixture_loop_scope=function"
    )


def test_shared_cluster_serves_a_client_created_at_import(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(
        "from dkv import Client\nkv = Client()\npytest_sessionfinish = kv.close\n"
    )
    assert "3 passed" in run_pytest(
        tmp_path, SHARED_CLUSTER_TESTS, "-p", "no:asyncio", "-o", "dkv_shared_cluster=true"
    )


def test_client_created_at_import_cannot_reach_the_real_cluster(tmp_path: Path) -> None:
    assert "2 passed" in run_pytest(tmp_path, EARLY_CLIENT_TESTS, "-p", "no:asyncio")

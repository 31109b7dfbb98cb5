"""An application's tests that fake the time or the file system, each in a process of its own."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import dkv
from tests.support.waiting import WAIT_TIMEOUT_S

GUIDE = Path(__file__).parents[4] / "docs/testing.md"
CONFTEST = """
import freezegun, pyfakefs.fake_filesystem_unittest, pytest

@pytest.fixture(autouse=True)
def tool():
    with {}:
        yield
"""
FREEZE = 'import freezegun; (freeze := freezegun.freeze_time("2024-03-01")).start()\n'
SETUP = """
import queue, pytest
from dkv import Unavailable
from dkv.recipes import Cache, ScheduledTask
from dkv.testing import MemoryCluster

cluster = MemoryCluster()
kv = cluster.client(timeout=60)
config = Cache(kv, "config/").start()
permit = kv.lock("job", ttl=600).acquire()
"""
TIMEOUTS = """
assert 500 < permit.remaining <= 600
assert not permit.lost.wait(0.05)
assert not cluster.client(timeout=60).lock("job").acquire(timeout=0.05)
cluster.lose_responses(2)
assert kv.add("config/count") == 1
config.sync()
assert config["count"] == b"1"
cluster.disconnect(kv)
with pytest.raises(Unavailable):
    kv.get("greeting", timeout=0.05)
cluster.close()
"""
SCHEDULE = """
runs = queue.SimpleQueue()
with ScheduledTask(kv, "report", runs.put, cron="0 4 * * *", timezone="Asia/Tokyo"):
    cluster.advance(86_400)
    assert runs.get().due.isoformat() == "2024-03-02T04:00:00+09:00"
assert kv.get("report").json()["next_due"] == "2024-03-02T19:00:00Z"
freeze.stop()
with ScheduledTask(kv, "report", runs.put, cron="0 4 * * *", timezone="Asia/Tokyo"):
    assert runs.get().due.year > 2024
cluster.close()
"""
AFTER_FAKE_FILES = """
import pyfakefs.fake_filesystem_unittest, pytest
from dkv import Client, Misconfigured

with pyfakefs.fake_filesystem_unittest.Patcher(), pytest.raises(Misconfigured):
    Client()
Client().close()
"""
FIRST_USE = """
import freezegun, pytest
{imports}

def test_first(request):
    {fake}
    with request.getfixturevalue("dkv_client").lock("a").hold():
        pass

def test_later(dkv_client):
    with dkv_client.lock("a").hold():
        pass
    from dkv.recipes import WorkQueue
    queue = WorkQueue(dkv_client, "q")
    queue.put("a")
    queue.pause()
"""
MOCKED_CLOCK = """
from unittest import mock
from dkv.testing import MemoryCluster

with MemoryCluster() as cluster, mock.patch("time.monotonic") as monotonic:
    cluster.client(timeout=60).lock("job").acquire().release()
    monotonic.assert_not_called()
"""
ASYNC_PROGRAM = """
import asyncio, freezegun, pytest
from dkv import Unavailable
from dkv.recipes import AsyncCache, AsyncSemaphore, AsyncWorkQueue
from dkv.testing import MemoryCluster

async def pass_through_freeze(*coroutines):
    with freezegun.freeze_time("2024-03-01"):
        tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
        # Earlier timers fire, and the tasks get far enough to set theirs.
        for _ in range(20):
            await kv.get("greeting")
    return tasks

async def main():
    global kv
    with MemoryCluster() as cluster:
        kv = cluster.async_client(timeout=60)
        await kv.get("greeting")
{}

asyncio.run(main())
"""
AFTER_A_FREEZE = {
    "later request": """
        await pass_through_freeze()
        cluster.disconnect(kv)
        with pytest.raises(Unavailable):
            await kv.get("greeting", timeout=0.05)
    """,
    "request in flight": """
        other = cluster.async_client()
        cluster.disconnect(other)
        (request,) = await pass_through_freeze(other.get("greeting", timeout=0.5))
        with pytest.raises(Unavailable):
            await request
    """,
    "waits in progress": """
        watch = await kv.watch("greeting")
        lock, semaphore = kv.lock("job", ttl=600), AsyncSemaphore(kv, "slots", 1, ttl=600)
        assert await lock.acquire() and await semaphore.acquire()
        waits = watch.next, lock.acquire, semaphore.acquire, AsyncWorkQueue(kv, "q").claim
        tasks = await pass_through_freeze(*(wait(0.5) for wait in waits))
        assert await asyncio.gather(*tasks) == [None] * 4
    """,
    "shutdown": """
        queue, started = AsyncWorkQueue(kv, "q"), asyncio.Event()
        await queue.put("job")
        async def hang(job):
            started.set()
            await asyncio.Event().wait()
        worker = await queue.worker(hang, shutdown_timeout=0.5).start()
        await started.wait()
        await asyncio.gather(*await pass_through_freeze(worker.close()))
    """,
    "lease": """
        lease = await kv.lease(2)
        await pass_through_freeze()
        cluster.disconnect(kv)
        await lease.lost.wait()
    """,
    "cache": """
        stale = asyncio.Event()
        await AsyncCache(kv, "config/", stale_after=1, on_stale=lambda _: stale.set()).start()
        await pass_through_freeze()
        cluster.disconnect(kv)
        await stale.wait()
    """,
}


def run_python(*arguments: str, directory: Path | None = None) -> str:
    result = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.ci
@pytest.mark.parametrize(
    "program",
    [
        pytest.param(FREEZE + SETUP + TIMEOUTS, id="timeouts, frozen before the import"),
        pytest.param(SETUP + FREEZE + TIMEOUTS, id="timeouts, frozen while running"),
        pytest.param(FREEZE.replace("2024", "2099") + SETUP + TIMEOUTS, id="timeouts, after 2038"),
        pytest.param(FREEZE + SETUP + SCHEDULE, id="schedule, frozen before the import"),
        pytest.param(
            "import dkv.recipes\n" + FREEZE + SETUP + SCHEDULE, id="schedule, frozen after it"
        ),
    ],
)
def test_under_freezegun(program: str) -> None:
    run_python("-c", program)


@pytest.mark.ci
def test_blocking_client_leaves_a_mocked_clock_alone() -> None:
    run_python("-c", MOCKED_CLOCK)


@pytest.mark.ci
@pytest.mark.parametrize("case", AFTER_A_FREEZE)
def test_timers_of_async_client_outlive_a_freeze(case: str) -> None:
    run_python("-c", ASYNC_PROGRAM.format(AFTER_A_FREEZE[case]))


@pytest.mark.ci
@pytest.mark.parametrize(
    "tool",
    [
        pytest.param('freezegun.freeze_time("2024-03-01")', id="frozen"),
        pytest.param('freezegun.freeze_time("2024-03-01", tick=True)', id="ticking"),
        pytest.param("pyfakefs.fake_filesystem_unittest.Patcher()", id="pyfakefs"),
    ],
)
def test_examples_of_the_guide_pass(tool: str, tmp_path: Path) -> None:
    guide = GUIDE.read_text("utf-8")
    for name, code in re.findall(r"```python\n# (test_\w+\.py)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(code)
    (tmp_path / "conftest.py").write_text(CONFTEST.format(tool))
    output = run_python("-m", "pytest", "-p", "dkv.pytest_plugin", directory=tmp_path)
    assert f" {guide.count('def test_')} passed" in output


@pytest.mark.ci
@pytest.mark.parametrize(
    ("imports", "fake"),
    [
        ("from dkv import Client", "request.getfixturevalue('fs')"),
        ("import dkv.recipes", "request.getfixturevalue('fs')"),
        ("import dkv.recipes", "freezegun.freeze_time('2024-03-01')(lambda: None)()"),
    ],
)
def test_fake_leaves_later_tests_alone(imports: str, fake: str, tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(FIRST_USE.format(imports=imports, fake=fake))
    plugins = ["-p", "dkv.pytest_plugin", "-p", "pyfakefs.pytest_plugin"]
    run_python("-m", "pytest", "--disable-plugin-autoload", *plugins, directory=tmp_path)


@pytest.mark.ci
def test_client_finds_its_context_after_a_fake_file_system(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    save = ["context", "save", "a", "--endpoint=127.0.0.1:1", "--insecure"]
    run_python("-m", "dkv_cli.ctl.main", *save)
    run_python("-c", AFTER_FAKE_FILES)


def test_library_reads_the_clocks_in_one_module() -> None:
    root = Path(dkv.__file__).parent
    reading = re.compile(
        r"\btime\.(time(?!stamp)|monotonic|perf_counter|clock_gettime)"
        r"|datetime\.(utc)?now|from time import"
    )
    readers = [path for path in root.rglob("*.py") if reading.search(path.read_text("utf-8"))]
    assert sorted(readers) == [root / "_host/clock.py"]

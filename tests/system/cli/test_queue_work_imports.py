"""What `dkvctl queue work` and its children import, when, and from where."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from dkv.client import Client
from dkv.recipes import WorkQueue
from dkv.testing import MemoryCluster
from tests.support.host.platforms import linux_only
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.cli.background import Start

pytestmark = [pytest.mark.ci, linux_only("the guard of a child")]

WITHOUT_DESCRIPTORS = """
import resource

def handle(job):
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
    if job.text == "raise":
        raise KeyError
    getattr(job, job.text)()
"""


@pytest.fixture
def work(start: Start, kv: Client, memory: MemoryCluster, tmp_path: Path):
    """A function that runs some jobs, and returns the worker's output and its log."""

    def run(source: str, *values: str, module: str = "shop") -> tuple[str, str]:
        (tmp_path / f"{module}.py").write_text(source)
        queue = WorkQueue(kv, "jobs")
        for value in values:
            queue.put(value)
        options = f"--handler {module}:handle --ttl 10m --max-attempts 1"
        process = start(f"queue work jobs {options} --endpoint {memory.endpoint}").process
        wait_until(lambda: not queue.count() or process.poll() is not None, "the queue is empty")
        process.terminate()
        output, log = process.communicate(timeout=WAIT_TIMEOUT_S)
        assert process.returncode == 0, log.decode()
        return output.decode(), log.decode()

    return run


def test_child_loads_neither_the_client_nor_asyncio_for_a_plain_handler(work) -> None:
    source = "import sys\ndef handle(job): job.ack(); print(*sys.modules)"
    modules = set(work(source, "a")[0].split())
    assert modules & {"shop", "asyncio", "zmq", "nacl"} == {"shop"}


@pytest.mark.parametrize("names", ["logging ssl", "random token", "zmq"])
@pytest.mark.parametrize("prelude", ["", "import asyncio, logging; from dkv.recipes import Cache"])
def test_files_of_the_project_do_not_replace_what_dkv_imports(
    work, kv: Client, tmp_path: Path, names: str, prelude: str
) -> None:
    for name in names.split():
        (tmp_path / f"{name}.py").write_text("raise RuntimeError('this is the project\\'s file')")
    source = f"""{prelude}
async def handle(job):
    from dkv import AsyncClient, Do
    async with AsyncClient() as kv:
        assert await kv.txn([job.held], [Do.put("held", "yes")])
    await job.ack(Do.put("booked", job.json()))
"""
    work(source, '"yes"')
    assert [kv.get("held").text, kv.get("booked").text] == ["yes", "yes"]


def test_directory_that_the_handler_puts_on_the_path_replaces_nothing(work, tmp_path: Path) -> None:
    (tmp_path / "lib").mkdir()
    for name in ("ssl", "json"):
        (tmp_path / f"lib/{name}.py").write_text("raise RuntimeError")
    source = "import sys; sys.path.insert(0, 'lib')\nasync def handle(job): print(job.json())"
    assert work(source, "1")[0] == "1\n"


@pytest.mark.parametrize("module", ["calendar", "queue"])
def test_project_keeps_the_standard_names_that_dkv_does_not_import(work, module: str) -> None:
    assert work("def handle(job): print('mine')", "a", module=module)[0] == "mine\n"


def test_job_that_has_used_up_the_descriptors_still_ends(work, kv: Client) -> None:
    _output, log = work(WITHOUT_DESCRIPTORS, "raise", "ack", "fail", "retry")
    assert re.search(r'shop.py", line \d+, in handle\n(.*\n)?KeyError', log)
    reasons = {
        letter.value: letter.error for letter in WorkQueue(kv, "jobs").list("dead", values=True)
    }
    assert reasons == {b"raise": "KeyError", b"fail": "fail called", b"retry": "retry called"}


def test_parent_imports_only_while_it_starts(
    kv: Client, memory: MemoryCluster, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text("import os\ndef handle(job): {'exit': os._exit}[job.text](1)")
    queue = WorkQueue(kv, "jobs")
    line = "queue work jobs --handler shop:handle --max-attempts 1 --insecure"
    command = [sys.executable, "-Ximporttime", "-m", "dkv_cli.ctl.main", *line.split()]
    command += ["--endpoint", memory.endpoint]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as worker:
        try:
            assert any("is ready" in line for line in worker.stderr)
            queue.put("exit")
            queue.put("raise")
            wait_until(lambda: not queue.count(), "the queue is empty")
        finally:
            worker.terminate()
        assert re.findall("import time: .*", worker.stderr.read()) == []

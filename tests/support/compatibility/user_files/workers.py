"""Records what workers store beside the jobs: reasons, requests for a run, and their presence."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from dkv import recipes
from dkv.testing import MemoryCluster
from tests.support.compatibility.user_files.recording import (
    DELAY_S,
    connect,
    node,
    save_keys,
    wait_for,
)

_HANDLER = """\
import os, signal, time

def handle(job):
    if job.text == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if job.text == "exit":
        os._exit(3)
    time.sleep(1000)
"""


def record_failures(output: Path) -> None:
    """Record jobs that wait for a retry, that were given up, and that could not move after that."""
    with MemoryCluster() as cluster:
        kv = cluster.client()
        queue = recipes.WorkQueue(kv, "emails", retry_delay=DELAY_S, max_retry_delay=DELAY_S)
        queue.put("raised")
        with suppress(KeyError), queue.claim():
            raise KeyError
        queue.put("retried")
        for _ in range(2):
            queue.claim().retry(0)

        queue = recipes.WorkQueue(kv, "given-up")
        queue.put("failed")
        queue.claim().fail()
        queue.put("failed with a cause")
        try:
            int("")
        except ValueError as error:
            queue.claim().fail(error)
        queue = recipes.WorkQueue(kv, "given-up", max_attempts=1)
        queue.put("crashing")
        while job := queue.claim(timeout=0):
            kv.lease_revoke(kv.get(f"given-up/.claims/{job.id}").lease)
            job.lost.wait()

        worker = cluster.client(name="worker", write=["doomed/"])
        queue = recipes.WorkQueue(worker, "doomed", dead_letter_queue="forbidden")
        queue.put("doomed")
        queue.claim().fail()
        save_keys(kv, output / "queue_failures.json")


def record_rerun(output: Path) -> None:
    """Record a running unique job, for which a put has asked for another run."""
    with MemoryCluster() as cluster:
        kv = cluster.client()
        queue = recipes.WorkQueue(kv, "emails")
        queue.put("first", unique="name")
        with queue.claim():
            queue.put("second", unique="name", again=True)
            save_keys(kv, output / "queue_rerun.json")


def record_process_worker(output: Path) -> None:
    """Record a worker of two queues, after the process of a job has ended in each way."""
    Path("handler.py").write_text(_HANDLER)
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails")
        for value in ("kill", "exit", "hang"):
            queue.put(value)
        command = [sys.executable, "-m", "dkv_cli.ctl.main", "--insecure", f"--endpoint={endpoint}"]
        command += ["queue", "work", "emails", "reports", "--handler=handler:handle"]
        command += ["--time-limit=3s", f"--retry-delay={DELAY_S}s"]
        with subprocess.Popen([*command, f"--max-retry-delay={DELAY_S}s"]) as worker:

            def is_done() -> bool:
                assert worker.poll() is None
                return kv.count("emails/.reasons/") == 3 and kv.count("reports/.serving/") == 1

            try:
                wait_for(is_done)
                save_keys(kv, output / "process_worker.json")
            finally:
                worker.terminate()

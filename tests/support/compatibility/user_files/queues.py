"""Records jobs in each state, and what their export and import store."""

import gzip
import json
import os
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from dkv import __version__, recipes
from tests.support.compatibility.user_files.recording import (
    DAY_S,
    DELAY_S,
    archive,
    connect,
    dkvctl,
    node,
    save_keys,
    wait_for,
)

DUE = datetime(2100, 1, 1, tzinfo=UTC)
IMPORTED_JOBS = 258  # An import's progress has fingerprints of 256 jobs, and a range for the rest.


def record_queue(output: Path) -> None:
    """Record a data directory with one job in each state, and the ids of those jobs."""
    ids = {}
    # In dkv 1, a delay is a lease's TTL, which starts with the node.
    delay_s = DAY_S if __version__.startswith("1.") else DELAY_S
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails", max_attempts=2, max_retry_delay=delay_s)
        ids["dead"] = queue.put("dead")
        for _ in range(2):
            queue.claim().retry(0)
        ids["delayed"] = queue.put("delayed")
        queue.claim().retry(delay_s)
        ids["interrupted"] = queue.put("interrupted")
        ids["retried"] = queue.put("retried")
        crash = (
            "import os; from dkv import Client; from dkv.recipes import WorkQueue\n"
            f"kv = Client({endpoint!r}, insecure=True)\n"
            "queue = WorkQueue(kv, 'emails', ttl=2)\n"
            "jobs = queue.claim(), queue.claim(); jobs[1].retry(0); os._exit(0)"
        )
        subprocess.run([sys.executable, "-c", crash], check=True)
        ids["waiting"] = queue.put("waiting")
        claim = f"emails/.claims/{ids['interrupted']}"
        wait_for(lambda: not ((item := kv.get(claim)) and item.lease))
    os.chdir("data")
    archive(output / "queue.tar.gz", "log.db", "state.db", "watermark")
    (output / "queue.json").write_text(json.dumps(ids, indent=1) + "\n")


def record_queue_options(output: Path) -> None:
    """Record a paused queue with each kind of job and dead letter, and a resumed one."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        for value, name in (("dead", None), ("dead elsewhere", "graveyard")):
            queue = recipes.WorkQueue(kv, "emails", max_attempts=1, dead_letter_queue=name)
            queue.put(value)
            with suppress(KeyError), queue.claim():
                raise KeyError
        wait_for(lambda: kv.count("emails/.dead-letters/") and kv.count("graveyard/.reasons/"))
        queue = recipes.WorkQueue(kv, "emails")
        queue.put("crashing")
        for _ in range(3):
            crash = (
                "import os; from dkv import Client; from dkv.recipes import WorkQueue\n"
                f"kv = Client({endpoint!r}, insecure=True)\n"
                "job = WorkQueue(kv, 'emails', ttl=2).claim(); os._exit(0)"
            )
            subprocess.run([sys.executable, "-c", crash], check=True)
        wait_for(lambda: queue.status().running == 0)
        queue.put("unique", unique="first name")
        queue.put("delayed", at=DUE)
        queue.put("delayed and unique", at=DUE, unique="second name")
        queue.pause()
        queue = recipes.WorkQueue(kv, "resumed")
        queue.put("running")
        queue.pause()
        queue.resume()
        with queue.claim():
            save_keys(kv, output / "queue_options.json")


def record_import(output: Path) -> None:
    """Record the export of a queue, and what its import leaves once the jobs are gone."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails")
        for _ in range(IMPORTED_JOBS):
            queue.put("")
        queue.put("unique", unique="name")
        queue.put("delayed", at=DUE)
        dkvctl("--insecure", f"--endpoint={endpoint}", "export", "queue.jsonl")
        kv.delete_prefix("emails/")
        dkvctl("--insecure", f"--endpoint={endpoint}", "import", "queue.jsonl")
        queue.cancel_many(*(job.id for job in queue.list(limit=1_000)))
        save_keys(kv, output / "import_progress.json")
    (output / "queue_export.jsonl.gz").write_bytes(gzip.compress(Path("queue.jsonl").read_bytes()))


def record_refusal(output: Path) -> None:
    """Record an import that has left out a job, because another one had its unique name."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails")
        exported = queue.put("refused", unique="name")
        dkvctl("--insecure", f"--endpoint={endpoint}", "export", "job.jsonl")
        queue.cancel(exported)
        queue.put("holder", unique="name")
        with suppress(subprocess.CalledProcessError):
            dkvctl("--insecure", f"--endpoint={endpoint}", "import", "job.jsonl")
        save_keys(kv, output / "import_refusal.json")
    (output / "refused_job.jsonl").write_bytes(Path("job.jsonl").read_bytes())


def record_stuck_job(output: Path) -> None:
    """Record a job whose worker may not write to the dead-letter queue."""
    from dkv.testing import MemoryCluster

    with MemoryCluster() as cluster:
        worker = cluster.client(name="worker", write=["emails/"])
        queue = recipes.WorkQueue(worker, "emails", max_attempts=1, dead_letter_queue="forbidden")
        queue.put("stuck")
        queue.claim().retry()
        save_keys(cluster.client(), output / "stuck_job.json")

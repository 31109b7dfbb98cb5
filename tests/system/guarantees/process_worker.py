"""The handler of `test_process_worker.py`, and the programs that run it. It runs on 3.0.0 too.

A job's value is its kind, its number, and maybe its unique name. While it runs, it and the
processes that it starts lock a file for the number and one for the name. So the kernel, and no
clock, decides whether two runs overlap.
"""

import fcntl
import json
import logging
import os
import resource
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dkv.client import Client, Do
from dkv.recipes import WorkQueue

QUEUES = ("urgent", "orders")
BOOKED = "booked/"
# Names the directory of the locks and logs, and marks every process of the workers.
DIRECTORY_VARIABLE = "SOAK_DIRECTORY"
_QUEUE_OPTIONS = {"ttl": 3, "max_attempts": 3, "retry_delay": 0.2}
_WORK_OPTIONS = "--ttl=3s --max-attempts=3 --retry-delay=200ms --time-limit=5s --max-memory=150MiB"
_PROCESSES = 4
_leaked = []


def _report(*arguments: object) -> None:
    os.write(1, json.dumps(arguments).encode() + b"\n")


def _lock(stack: ExitStack, subject: str, number: str) -> int:
    file = stack.enter_context(Path(os.environ[DIRECTORY_VARIABLE], subject).open("a+"))  # noqa: SIM115
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        _report("on_overlap", subject, int(number), [int(line) for line in file][-1:])
    else:
        print(number, file=file, flush=True)
    return file.fileno()


def handle(job: Any) -> None:
    kind, number, *name = job.text.split()
    is_in_child = hasattr(job, "announce")
    with ExitStack() as stack:
        locks = [_lock(stack, subject, number) for subject in (number, *name)]
        _report("on_start", int(number), job.token, job.interrupted, is_in_child)
        is_first = is_in_child and job.attempt == 1
        if kind == "slow":
            # Left to itself, the first run's process would outlast the claim.
            seconds = "4" if is_first and not job.interrupted else "0.1"
            subprocess.run(["sleep", seconds], pass_fds=locks, check=True)
        elif kind in ("hang", "abort") and is_first:
            process = subprocess.Popen(["sleep", "600"], pass_fds=locks, start_new_session=True)
            if kind == "abort":
                os.abort()
            job.announce(time_limit=0.2)
            process.wait()
        elif kind == "leak" and is_in_child:
            _leaked.append(b"x" * 150 * 2**20)
        elif kind == "poison" or (kind == "flaky" and job.attempt == 1):
            raise ValueError(kind)
        elif name:
            time.sleep(0.01)
    if kind == "unbooked":  # The worker then acknowledges it together with others.
        _report("on_return", int(number))
    else:
        job.ack(Do.add(BOOKED + number, 1))


def _exec_command(name: str, options: dict[str, Any]) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    log = os.open(Path(os.environ[DIRECTORY_VARIABLE], f"{name}.log"), os.O_WRONLY | os.O_CREAT)
    os.dup2(log, 2)
    dkvctl = str(Path(sys.executable).with_name("dkvctl"))
    access = [f"--{option}={options[option]}" for option in ("cert", "key", "cacert")]
    access += [f"--endpoint={','.join(options['endpoints'])}", "--timeout=120s"]
    work = [f"--handler={__spec__.name}:handle", f"--processes={_PROCESSES}"]
    os.execv(dkvctl, [dkvctl, *access, "queue", "work", *QUEUES, *work, *_WORK_OPTIONS.split()])


def _run_threads(options: dict[str, Any]) -> None:
    # The test treats any output as a crash, and failing jobs are expected.
    logging.getLogger("dkv").setLevel(logging.CRITICAL)
    with Client(**options, timeout=120) as kv, ExitStack() as stack:
        for name in QUEUES:
            queue = WorkQueue(kv, name, **_QUEUE_OPTIONS)
            worker = stack.enter_context(queue.worker(handle, concurrency=_PROCESSES // 2))
        while worker.running:
            time.sleep(1)
    sys.exit("the worker has stopped")


if __name__ == "__main__":
    _name, _options, _has_processes = json.loads(sys.argv[1])
    _exec_command(_name, _options) if _has_processes else _run_threads(_options)

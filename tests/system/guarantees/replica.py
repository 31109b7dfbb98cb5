"""A replica of a service that uses all blocking recipes, and reports what happens to it.

It holds on to everything that it gets, until it loses it.
"""

import logging
import threading
from contextlib import suppress
from functools import partial

from dkv._errors import LeaseLost, Uncertain
from dkv.client import BaseLock, Client, Do
from dkv.recipes import (
    Cache,
    Job,
    Leadership,
    LeaderTask,
    ReadWriteLock,
    Registration,
    Semaphore,
    WorkQueue,
)
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, read_arguments, report

_TTL_S = 3.0


def _lead(name: str, leadership: Leadership) -> None:
    report("on_acquired", name, "leadership", leadership.token)
    leadership.stopping.wait()
    report("on_lost", leadership.token)


def _hold(name: str, resource: str, lock: BaseLock) -> None:
    while True:
        try:
            with lock as permit:
                report("on_acquired", name, resource, permit.token)
                permit.lost.wait()
        except LeaseLost:
            report("on_lost", permit.token)


def _work(name: str, config: Cache[bytes], job: Job) -> None:
    report("on_acquired", name, "job", job.token)
    while "finish" not in config and not job.lost.wait(0.05):
        pass
    try:
        with suppress(Uncertain):
            job.ack(Do.put("result", name))
    except LeaseLost:
        report("on_lost", job.token)


def main() -> None:
    name, options, _task = read_arguments()
    # The test treats any output as a crash, and warnings about lost leases are expected.
    logging.disable(logging.ERROR)
    with (
        Client(**options, timeout=WAIT_TIMEOUT_S) as kv,
        Cache(kv, "config/") as config,
        LeaderTask(kv, "cleanup", partial(_lead, name), ttl=_TTL_S),
        WorkQueue(kv, "emails", ttl=_TTL_S).worker(partial(_work, name, config)),
        Registration(kv, "replicas", name, ttl=_TTL_S),
    ):
        semaphore = Semaphore(kv, "exports", 1, ttl=_TTL_S)
        threading.Thread(target=_hold, args=(name, "semaphore", semaphore), daemon=True).start()
        _hold(name, "write lock", ReadWriteLock(kv, "index", ttl=_TTL_S).write())


if __name__ == "__main__":
    main()

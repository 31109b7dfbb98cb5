"""The workload's `Watcher` and `Contender` for dkv's own client."""

import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager

from dkv.client import Client
from tests.support.workload.checks import Change
from tests.support.workload.runner import LOCK, LOCK_TTL_S, TIMEOUT_S


def watch(kv: Client, prefix: bytes, revision: int) -> Generator[Change]:
    with kv.watch(prefix=prefix, revision=revision) as events:
        for event in events:
            yield Change(event.mod_revision, event.key, event.value)


@contextmanager
def hold_lock(kv: Client) -> Iterator[float]:
    lock = kv.lock(LOCK, ttl=LOCK_TTL_S, timeout=TIMEOUT_S)
    with lock as permit:
        yield time.monotonic() + permit.remaining

"""A load generator that runs in a pod and, like an application, knows only the Service `dkv`.

Two writers put new keys, and their latencies and errors are reported. Two other clients read and
write a few shared keys. One of them is pinned: it keeps using the Service instead of discovering
the leader, so that followers get requests too. A recorder wraps a client, and keeps the history of
its operations for a linearizability check.

For each input line, the program waits until both writers have completed a new put. It then prints
a JSON report of the operations since the previous report. At the end of its input, it reads every
key back and prints a final report.
"""

import asyncio
import json
import sys
import time
from itertools import count
from random import Random
from secrets import token_hex

from dkv.client import AsyncClient
from dkv.linearizability import write_line
from dkv.linearizability.recorder import AsyncRecorder
from dkv.linearizability.workload import random_operation

_CREDENTIALS = {"cert": "/certs/admin.cert", "key": "/certs/admin.key", "cacert": "/certs/trust"}
_PAUSE_S = 0.05
_TIMEOUT_S = 180
_SHARED_KEYS = 3
_CONCURRENT_READS = 64


class Application:
    def __init__(self) -> None:
        self._prefix = f"load/{token_hex(4)}/".encode()
        self._clients: list[AsyncClient] = []
        self._writers = [self._create_recorder("writer 1"), self._create_recorder("writer 2")]
        self._shared_key_clients = [
            self._create_recorder("unpinned"),
            self._create_recorder("pinned", pin=True),
        ]
        self._reader = self._create_recorder("reader", timeout=_TIMEOUT_S)
        self._keys: set[bytes] = set()
        self._numbers = count()
        self._loop_lag_s = 0.0
        self._is_stopping = False

    def _create_recorder(self, name: str, **options: object) -> AsyncRecorder:
        self._clients.append(AsyncClient("dkv:3000", **_CREDENTIALS, **options))
        return AsyncRecorder(self._clients[-1], name)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for recorder in self._writers:
                group.create_task(self._write_new_keys(recorder))
            for seed, recorder in enumerate(self._shared_key_clients):
                group.create_task(self._use_shared_keys(recorder, Random(seed)))
            group.create_task(self._measure_loop_lag())
            while await asyncio.to_thread(sys.stdin.readline):
                await self._wait_for_puts()
                self._report()
            self._is_stopping = True
        await self._read_back()
        self._report()
        for client in self._clients:
            await client.close()

    async def _write_new_keys(self, recorder: AsyncRecorder) -> None:
        while not self._is_stopping:
            value = b"%d" % next(self._numbers)
            await recorder.put(self._register_key(b"once/" + value), value)
            await asyncio.sleep(_PAUSE_S)

    async def _use_shared_keys(self, recorder: AsyncRecorder, rng: Random) -> None:
        while not self._is_stopping:
            key = self._register_key(b"shared/%d" % rng.randrange(_SHARED_KEYS))
            await random_operation(recorder, rng, key, b"%d" % next(self._numbers))
            await asyncio.sleep(rng.uniform(0, 2 * _PAUSE_S))

    async def _measure_loop_lag(self) -> None:
        """Measure the event loop's lag, which distinguishes a busy machine from a slow cluster."""
        while not self._is_stopping:
            due = time.monotonic() + _PAUSE_S
            await asyncio.sleep(_PAUSE_S)
            self._loop_lag_s = max(self._loop_lag_s, time.monotonic() - due)

    def _register_key(self, name: bytes) -> bytes:
        self._keys.add(self._prefix + name)
        return self._prefix + name

    async def _wait_for_puts(self) -> None:
        start_ns = time.monotonic_ns()
        for recorder in self._writers:
            # An operation "is known" if its outcome is known.
            while not any(op.is_known and op.call_time > start_ns for op in recorder.history[-1:]):
                waited_s = (time.monotonic_ns() - start_ns) / 1e9
                assert waited_s < _TIMEOUT_S, f"no put is acknowledged: {recorder.errors[-1:]}"
                await asyncio.sleep(_PAUSE_S)

    async def _read_back(self) -> None:
        keys = sorted(self._keys)
        for first in range(0, len(keys), _CONCURRENT_READS):
            reads = map(self._reader.get, keys[first : first + _CONCURRENT_READS])
            assert all(await asyncio.gather(*reads)), self._reader.errors[-1]

    def _report(self) -> None:
        recorders = (*self._writers, *self._shared_key_clients, self._reader)
        latencies_ns = [
            op.return_time - op.call_time
            for recorder in self._writers
            for op in recorder.history
            if op.is_known
        ]
        report = {
            # `write_line` returns the serialized operation.
            "history": [write_line(op) for recorder in recorders for op in recorder.history],
            "longest_put_s": max(latencies_ns, default=0) / 1e9,
            "failed_puts": [repr(error) for recorder in self._writers for error in recorder.errors],
            "loop_lag_s": self._loop_lag_s,
        }
        self._loop_lag_s = 0.0
        print(json.dumps(report), flush=True)
        for recorder in recorders:
            recorder.history.clear()
            recorder.errors.clear()


async def main() -> None:
    await Application().run()


if __name__ == "__main__":
    asyncio.run(main())

"""The load. It runs in a pod, and knows only the Service `dkv`, as an application does.

Two clients put keys that are written once; their waits and errors are the figures. Two more read
and write a few shared keys. One of those is pinned to the Service, so that followers answer, too.

For each line of input, the program waits until a new put of both writers is acknowledged, and then
prints one line of JSON with what has happened since the line before. At the end of its input it
reads every key back, and prints a last line.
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

_FILES = {"cert": "/certs/admin.cert", "key": "/certs/admin.key", "cacert": "/certs/trust"}
_PAUSE_S = 0.05
_PATIENCE_S = 180
_SHARED_KEYS = 3
_READS_AT_ONCE = 64


class Application:
    def __init__(self) -> None:
        self._prefix = f"load/{token_hex(4)}/".encode()
        self._clients: list[AsyncClient] = []
        self._writers = [self._recorder("writer 1"), self._recorder("writer 2")]
        self._sharers = [self._recorder("sharer"), self._recorder("pinned", pin=True)]
        self._reader = self._recorder("reader", timeout=_PATIENCE_S)
        self._keys: set[bytes] = set()
        self._numbers = count()
        self._overslept_s = 0.0
        self._is_ending = False

    def _recorder(self, name: str, **options: object) -> AsyncRecorder:
        self._clients.append(AsyncClient("dkv:3000", **_FILES, **options))
        return AsyncRecorder(self._clients[-1], name)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for recorder in self._writers:
                group.create_task(self._write(recorder))
            for seed, recorder in enumerate(self._sharers):
                group.create_task(self._share(recorder, Random(seed)))
            group.create_task(self._watch_machine())
            while await asyncio.to_thread(sys.stdin.readline):
                await self._until_puts_succeed()
                self._report()
            self._is_ending = True
        await self._read_back()
        self._report()
        for client in self._clients:
            await client.close()

    async def _write(self, recorder: AsyncRecorder) -> None:
        while not self._is_ending:
            value = b"%d" % next(self._numbers)
            await recorder.put(self._key(b"once/" + value), value)
            await asyncio.sleep(_PAUSE_S)

    async def _share(self, recorder: AsyncRecorder, rng: Random) -> None:
        while not self._is_ending:
            key = self._key(b"shared/%d" % rng.randrange(_SHARED_KEYS))
            await random_operation(recorder, rng, key, b"%d" % next(self._numbers))
            await asyncio.sleep(rng.uniform(0, 2 * _PAUSE_S))

    async def _watch_machine(self) -> None:
        """Measure for how long this process does not get to run: a busy machine causes that."""
        while not self._is_ending:
            due = time.monotonic() + _PAUSE_S
            await asyncio.sleep(_PAUSE_S)
            self._overslept_s = max(self._overslept_s, time.monotonic() - due)

    def _key(self, name: bytes) -> bytes:
        self._keys.add(self._prefix + name)
        return self._prefix + name

    async def _until_puts_succeed(self) -> None:
        since = time.monotonic_ns()
        for recorder in self._writers:
            while not any(o.is_known and o.call > since for o in recorder.history[-1:]):
                waited_s = (time.monotonic_ns() - since) / 1e9
                assert waited_s < _PATIENCE_S, f"no put is acknowledged: {recorder.errors[-1:]}"
                await asyncio.sleep(_PAUSE_S)

    async def _read_back(self) -> None:
        keys = sorted(self._keys)
        for first in range(0, len(keys), _READS_AT_ONCE):
            reads = map(self._reader.get, keys[first : first + _READS_AT_ONCE])
            assert all(await asyncio.gather(*reads)), self._reader.errors[-1]

    def _report(self) -> None:
        recorders = (*self._writers, *self._sharers, self._reader)
        waits = [o.ret - o.call for r in self._writers for o in r.history if o.is_known]
        report = {
            "history": [write_line(o) for r in recorders for o in r.history],
            "longest_put_s": max(waits, default=0) / 1e9,
            "failed_puts": [repr(error) for r in self._writers for error in r.errors],
            "overslept_s": self._overslept_s,
        }
        self._overslept_s = 0.0
        print(json.dumps(report), flush=True)
        for recorder in recorders:
            recorder.history.clear()
            recorder.errors.clear()


async def main() -> None:
    await Application().run()


if __name__ == "__main__":
    asyncio.run(main())

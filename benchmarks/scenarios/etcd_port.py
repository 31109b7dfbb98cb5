"""The CPU time of the etcd port's process per put, at 32 callers: framing, and translation.

    python -m benchmarks.scenarios.etcd_port [ROUNDS]

Framing is what a second process needs that has the port's HTTP/2 and protobuf, and answers each
call at once. Translation is all that the real port needs beyond that: admitting the call, the
handler, and dkv's client with its encryption. Both get the same load in alternating rounds.
"""

import asyncio
import gc
import socket
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Any, cast

from benchmarks.harness import cleanup, machine
from benchmarks.harness.closed_loop import Loop
from benchmarks.harness.workloads import Work
from benchmarks.systems import http2
from dkv.etcd.budgets import Account, Budgets
from dkv.etcd.dispatcher import CallMetadata, Exchange
from dkv.etcd.proto import etcd_pb2 as pb
from dkv.etcd.transport.port import Port
from dkv.limits import ETCD_MAX_REQUEST_BYTES
from tests.support.etcd.cluster import EtcdCluster

_WORK = Work("put", 32)
_PUTS = 4_000  # in each round
_REPLY = pb.PutResponse(
    header=pb.ResponseHeader(cluster_id=2**62, member_id=2**62, revision=1_000, raft_term=2)
)


class _Idle:
    """Takes the place of the port's `Dispatcher`."""

    def __init__(self) -> None:
        self.budgets = Budgets()
        self._account = Account(self.budgets.for_user(""))

    async def serve(self, _method: object, metadata: CallMetadata, exchange: Exchange) -> None:
        metadata.connection.assign(self._account.budget)
        await exchange.receive(ETCD_MAX_REQUEST_BYTES)
        await exchange.send(await exchange.encode(_REPLY, self._account))


async def _serve_idly(listener: int) -> None:
    port = Port(socket.socket(fileno=listener), None, cast(Any, _Idle()))
    gc.freeze()  # as the port does
    await port.accept()


def _cpu_ms(pid: int, port: int) -> float:
    before = machine.cpu_s(pid)
    Loop("puts", partial(http2.Calls, _WORK), [port], _WORK.outstanding).run_turns(_PUTS)
    return (machine.cpu_s(pid) - before) * 1_000 / _PUTS


def main() -> None:
    with ExitStack() as stack:
        cluster = EtcdCluster(cleanup.scratch(stack), secure=True, options=["--etcd-open"])
        leader = stack.enter_context(cluster).serve().leader()
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = [sys.executable, "-m", __spec__.name, "idle", str(listener.fileno())]
        idle = stack.enter_context(subprocess.Popen(command, pass_fds=[listener.fileno()]))
        stack.callback(idle.kill)
        rounds = []
        for number in range(1 + int(sys.argv[1] if sys.argv[1:] else 9)):
            framing = _cpu_ms(idle.pid, listener.getsockname()[1])
            whole = _cpu_ms(cluster.etcd_pid(leader), cluster.etcd_ports[leader])
            if number:  # the first warms up
                rounds.append((whole, framing, whole - framing))
    for name, values in zip(
        ("all", "framing", "translation"), zip(*rounds, strict=True), strict=True
    ):
        print(f"{name:12} {median(values):.3f} ms per put ({min(values):.3f} to {max(values):.3f})")


if __name__ == "__main__":
    if sys.argv[1:2] == ["idle"]:
        asyncio.run(_serve_idly(int(sys.argv[2])))
    else:
        cleanup.run(main)

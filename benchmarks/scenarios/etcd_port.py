"""Split the CPU time per put of dkv's etcd-compatible port into framing and translation.

    python -m benchmarks.scenarios.etcd_port [ROUNDS]

Framing is measured on a stub server that has the port's HTTP/2 and protobuf code but responds
immediately. Translation is the rest of the real port's time: admission control, the handler, and
dkv's client with its encryption. Both servers get 32 concurrent puts in alternating rounds.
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
from benchmarks.harness.closed_loop import ClosedLoop
from benchmarks.harness.workloads import Workload
from benchmarks.systems import http2
from dkv.etcd.budgets import Budgets, ResourceAccount
from dkv.etcd.dispatcher import CallMetadata, Exchange
from dkv.etcd.proto import etcd_pb2 as pb
from dkv.etcd.transport.port import Port
from dkv.limits import ETCD_MAX_REQUEST_BYTES
from tests.support.processes.cluster import Cluster

_WORKLOAD = Workload("put", 32)
_PUTS_PER_ROUND = 4_000
_REPLY = pb.PutResponse(
    header=pb.ResponseHeader(cluster_id=2**62, member_id=2**62, revision=1_000, raft_term=2)
)


class _StubDispatcher:
    """Replaces the port's `Dispatcher` and sends a fixed response to every call."""

    def __init__(self) -> None:
        self.budgets = Budgets()
        self._account = ResourceAccount(self.budgets.for_user(""))

    async def serve(self, _method: object, metadata: CallMetadata, exchange: Exchange) -> None:
        metadata.connection.assign(self._account.budget)
        await exchange.receive(ETCD_MAX_REQUEST_BYTES)
        await exchange.send(await exchange.encode(_REPLY, self._account))


async def _serve_stub(listener: int) -> None:
    port = Port([socket.socket(fileno=listener)], None, cast(Any, _StubDispatcher()))
    gc.freeze()  # The real port does the same.
    await port.accept()


def _measure_cpu_ms_per_put(pid: int, port: int) -> float:
    before = machine.cpu_s(pid)
    ClosedLoop(
        "puts", partial(http2.GrpcProtocol, _WORKLOAD), [port], _WORKLOAD.outstanding
    ).run_requests(_PUTS_PER_ROUND)
    return (machine.cpu_s(pid) - before) * 1_000 / _PUTS_PER_ROUND


def main() -> None:
    with ExitStack() as stack:
        cluster = Cluster(
            cleanup.create_scratch_directory(stack), etcd="http", options=["--etcd-open"]
        )
        leader = stack.enter_context(cluster).serve().leader()
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = [sys.executable, "-m", __spec__.name, "stub", str(listener.fileno())]
        stub = stack.enter_context(subprocess.Popen(command, pass_fds=[listener.fileno()]))
        stack.callback(stub.kill)
        rounds = []
        for number in range(1 + int(sys.argv[1] if sys.argv[1:] else 9)):
            framing = _measure_cpu_ms_per_put(stub.pid, listener.getsockname()[1])
            total = _measure_cpu_ms_per_put(
                cluster.etcd.pid(leader), cluster.nodes[leader].etcd_port
            )
            if number:  # The first round is a warm-up.
                rounds.append((total, framing, total - framing))
    for name, values in zip(
        ("all", "framing", "translation"), zip(*rounds, strict=True), strict=True
    ):
        print(f"{name:12} {median(values):.3f} ms per put ({min(values):.3f} to {max(values):.3f})")


if __name__ == "__main__":
    if sys.argv[1:2] == ["stub"]:
        asyncio.run(_serve_stub(int(sys.argv[2])))
    else:
        cleanup.run(main)

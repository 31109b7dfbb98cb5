"""The secured cluster of `make run` serves every kind of client, and survives its leader."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv import Client
from tests.support.etcd.clients import GrpcClient
from tests.support.processes.local import Local
from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Local]:
    local = Local(tmp_path, etcd=True)
    try:
        local.start()
        yield local
    finally:
        assert local.stop() == 0, local.output


def test_writes_watches_and_locks_survive_the_leader(local: Local) -> None:
    certs = local.directory / ".dkv/certs"
    local.wait_for("  etcdctl ")  # This hint appears once the etcd port is ready.
    with GrpcClient(
        f"127.0.0.1:{local.etcd_port}",
        ca=certs / "etcd-ca.crt",
        cert=certs / "admin.etcd.crt",
        key=certs / "admin.etcd.key",
    ) as etcd:
        etcd("KV.Put", key=b"app/etcd", value=b"1")

    with Client(bundle=certs / "admin.dkvkey", timeout=WAIT_TIMEOUT_S) as kv:
        with kv.watch(prefix="app/") as watch, kv.lock("job", ttl=600):
            kv.put("app/before", "2")
            leader = kv.members().leader
            os.kill(local.pids()[leader], signal.SIGKILL)
            kv.put("app/after", "3")
            assert [next(watch).key, next(watch).key] == [b"app/before", b"app/after"]
            assert not kv.lock("job").acquire(0)
        values = {item.key: item.text for item in kv.list("app/")}
        assert values == {b"app/etcd": "1", b"app/before": "2", b"app/after": "3"}

    result = local.ctl(f"--timeout={WAIT_TIMEOUT_S}s", "lock", "job", "--", "echo", "held")
    assert (result.returncode, result.stdout) == (0, "held\n"), result.stderr

"""`dkvctl import --from-etcd` against a real etcd."""

import asyncio
import gc
import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner, Result

from dkv.etcd.import_source import PAGE_KEYS, EtcdSource, read_pages
from dkv.tool_errors import PreconditionError
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.cluster import EtcdCluster
from tests.support.processes.ports import free_ports
from tests.system.etcd.etcdctl import Etcdctl, needs_etcdctl
from tests.system.etcd.real_etcd import real_etcd

MANY = {b"many/%04d" % n: b"%d" % n for n in range(2 * PAGE_KEYS + 1)}
ODD = {b"\0": b"first", b"\xff\xff": b"\xff\n\0", b"empty": b""}


class Source(NamedTuple):
    url: str
    etcd: GrpcClient


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Source]:
    options = ["--max-request-bytes=2000000", "--max-txn-ops=2000"]
    with (
        real_etcd(tmp_path_factory.mktemp("etcd"), *options) as address,
        GrpcClient(address) as etcd,
    ):
        puts = [{"key": key, "value": value} for key, value in (MANY | ODD).items()]
        etcd("KV.Txn", success=[{"request_put": put} for put in puts])
        etcd("KV.Put", key=b"z/leased", lease=etcd("Lease.LeaseGrant", ID=0xABC, TTL=3_600)["ID"])
        etcd("KV.Put", key=b"z/large", value=bytes(1_900_000))
        etcd("KV.Put", key=b"z/" + b"long" * 2_000)
        yield Source(f"http://{address}", etcd)


def _dkvctl(*words: str, password: str | None = None) -> Result:
    return CliRunner().invoke(cli, words, env={"DKVCTL_ETCD_PASSWORD": password})


def _import(into: EtcdCluster, url: str, *options: str, password: str | None = None) -> Result:
    target = [
        "--insecure",
        f"--endpoint={into.endpoints()[0]}",
        f"--timeout={into.wait_timeout_s}s",
    ]
    return _dkvctl("import", *target, f"--from-etcd={url}", *options, password=password)


def _under(cluster: EtcdCluster, prefix: bytes) -> dict[bytes, bytes]:
    with cluster.client() as kv:
        return {item.key.removeprefix(prefix): item.value for item in kv.list(prefix)}


def test_all_keys_are_copied_and_those_left_out_are_named(
    source: Source, one: EtcdCluster, prefix: bytes
) -> None:
    options = [f"--prefix={prefix.decode()}", "-ojson"]
    dry = _import(one, source.url, *options, "--dry-run")
    assert not _under(one, prefix)
    done = _import(one, source.url, *options)
    assert _under(one, prefix) == MANY | ODD
    revision = source.etcd("KV.Range", key=b"k")["header"]["revision"]
    for result in (dry, done):
        assert result.exit_code == Exit.UNMET
        counts = {"put": len(MANY | ODD), "skipped": 3, "etcd_revision": revision}
        assert json.loads(result.stdout) == counts
        assert "skipped z/leased: it has the lease abc in etcd" in result.stderr
        assert "skipped z/large: its value has 1900000 bytes" in result.stderr
        assert "longlong: its key has" in result.stderr


def test_a_prefix_selects_keys(source: Source, one: EtcdCluster, prefix: bytes) -> None:
    done = _import(one, source.url, f"--prefix={prefix.decode()}", "--etcd-prefix=em")
    assert (done.exit_code, _under(one, prefix)) == (Exit.DONE, {b"empty": b""})
    none = _import(one, source.url, "--etcd-prefix=none")
    assert (none.exit_code, "it has no key with this prefix" in none.stderr) == (Exit.USAGE, True)


def _read_many(source: Source, compacts: bool) -> dict[bytes, bytes]:
    """Read the pages of MANY, and change its last key after each."""

    async def read() -> dict[bytes, bytes]:
        found = {}
        async for page in read_pages(EtcdSource(source.url, b"many/", *[None] * 4, "", 20)):
            found |= {item.key: item.value for item in page.items}
            revision = source.etcd("KV.Put", key=max(MANY), value=b"later")["header"]["revision"]
            if compacts:
                source.etcd("KV.Compact", revision=revision)
        return found

    try:
        return asyncio.run(read())
    finally:
        source.etcd("KV.Put", key=max(MANY), value=MANY[max(MANY)])


def test_all_pages_are_of_one_revision(source: Source) -> None:
    assert _read_many(source, compacts=False) == MANY


def test_a_compaction_between_pages_is_explained(source: Source) -> None:
    with pytest.raises(
        PreconditionError, match=r"etcd compacted revision \d+ .* Nothing was put. Import again"
    ):
        _read_many(source, compacts=True)


@needs_etcdctl
def test_tls_with_a_certificate_or_a_password(
    one: EtcdCluster, prefix: bytes, tmp_path: Path
) -> None:
    certs = tmp_path / "certs"
    for words in (["cluster", "n1", "--etcd"], ["etcd", "root"]):
        assert _dkvctl("certs", *words, f"--dir={certs}").exit_code == Exit.DONE
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    ca = certs / "etcd-ca.crt"
    tls = [f"--cert-file={certs}/n1.etcd.crt", f"--key-file={certs}/n1.etcd.key"]
    tls += [f"--trusted-ca-file={ca}", "--client-cert-auth", "--bcrypt-cost=4"]

    def files(user: str) -> list[str]:
        pair = [f"--etcd-cert={certs}/{user}.etcd.crt", f"--etcd-key={certs}/{user}.etcd.key"]
        return [f"--etcd-cacert={ca}", *pair]

    with real_etcd(tmp_path / "etcd", *tls, second_url=url) as address:
        for line in ("put k v", "user add root:secret", "auth enable"):
            Etcdctl(address)(line)
        as_root = [*files("admin"), "--etcd-user=root"]
        for at, options, password, code, words in (
            (url, [], None, Exit.USAGE, "is not trusted"),
            (url, [f"--etcd-cacert={ca}"], None, Exit.UNAVAILABLE, "demands --etcd-cert"),
            (url, files("admin"), None, Exit.DENIED, "permission denied"),
            (url, as_root, "wrong", Exit.DENIED, "authentication failed"),
            (f"http://{address}", [], None, Exit.DENIED, "Name a user"),
            (url, [*as_root, f"--prefix={prefix.decode()}password/"], "secret", Exit.DONE, ""),
            (url, [*files("root"), f"--prefix={prefix.decode()}cert/"], None, Exit.DONE, ""),
        ):
            result = _import(one, at, *options, password=password)
            assert (result.exit_code, words in result.stderr) == (code, True), result.output
    assert _under(one, prefix) == {b"password/k": b"v", b"cert/k": b"v"}


def test_no_tls_connection_outlives_the_event_loop(tmp_path: Path) -> None:
    assert _dkvctl("certs", "cluster", "n1", "--etcd", f"--dir={tmp_path}").exit_code == Exit.DONE
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    ca = tmp_path / "etcd-ca.crt"
    tls = [f"--cert-file={tmp_path}/n1.etcd.crt", f"--key-file={tmp_path}/n1.etcd.key"]

    async def read() -> None:
        async for _ in read_pages(EtcdSource(url, b"", ca, None, None, None, "", 20)):
            pass

    with real_etcd(tmp_path / "etcd", *tls, second_url=url):
        for _ in range(40):  # each is a race between etcd's answer and the end of the loop
            asyncio.run(read())
    gc.collect()  # an open socket warns, and a warning fails the test


@pytest.mark.parametrize(
    ("url", "option", "code", "words"),
    [
        ("http://127.0.0.1:1", "--dry-run", Exit.UNAVAILABLE, "Check the address"),
        ("127.0.0.1:1", "--dry-run", Exit.USAGE, "needs http://HOST:PORT"),
        ("http://me:secret@host", "--dry-run", Exit.USAGE, "needs http://HOST:PORT"),
        ("http://host", "--etcd-cacert=ca", Exit.USAGE, "need a URL with https://"),
        ("https://host", "--etcd-cert=none", Exit.USAGE, "cannot be used (No such file"),
        ("https://host", "--etcd-user=me", Exit.USAGE, "set DKVCTL_ETCD_PASSWORD"),
        ("https://host", "file", Exit.USAGE, "either PATH or --from-etcd"),
    ],
)
def test_a_mistake_gets_a_sentence(
    one: EtcdCluster, url: str, option: str, code: Exit, words: str
) -> None:
    result = _import(one, url, option)
    assert (result.exit_code, words in result.stderr) == (code, True), result.output

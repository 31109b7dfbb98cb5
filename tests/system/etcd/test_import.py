"""`dkvctl import --from-etcd` against a real etcd.

The import goes to `shared_node`, a dkv node that all tests share, under a `prefix` that is unique
to each test.
"""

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
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.system.etcd.etcdctl import Etcdctl
from tests.system.etcd.real_etcd import real_etcd

MANY_ITEMS = {b"many/%04d" % n: b"%d" % n for n in range(2 * PAGE_KEYS + 1)}
EDGE_CASE_ITEMS = {b"\0": b"first", b"\xff\xff": b"\xff\n\0", b"empty": b""}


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
        puts = [
            {"key": key, "value": value} for key, value in (MANY_ITEMS | EDGE_CASE_ITEMS).items()
        ]
        etcd("KV.Txn", success=[{"request_put": put} for put in puts])
        etcd("KV.Put", key=b"z/leased", lease=etcd("Lease.LeaseGrant", ID=0xABC, TTL=3_600)["ID"])
        etcd("KV.Put", key=b"z/large", value=bytes(1_900_000))
        etcd("KV.Put", key=b"z/" + b"long" * 2_000)
        yield Source(f"http://{address}", etcd)


def _source_options(url: str, prefix: bytes = b"", cacert: Path | None = None) -> EtcdSource:
    return EtcdSource(url, prefix, cacert, cert=None, key=None, user=None, password="", timeout=20)


def _dkvctl(*args: str, password: str | None = None) -> Result:
    return CliRunner().invoke(cli, args, env={"DKVCTL_ETCD_PASSWORD": password})


def _import(cluster: Cluster, url: str, *options: str, password: str | None = None) -> Result:
    target = [
        "--insecure",
        f"--endpoint={cluster.endpoints()[0]}",
        f"--timeout={cluster.wait_timeout_s}s",
    ]
    return _dkvctl("import", *target, f"--from-etcd={url}", *options, password=password)


def _read_prefix(cluster: Cluster, prefix: bytes) -> dict[bytes, bytes]:
    with cluster.client() as kv:
        return {item.key.removeprefix(prefix): item.value for item in kv.list(prefix)}


def test_import_copies_keys_and_reports_skipped_ones(
    source: Source, shared_node: Cluster, prefix: bytes
) -> None:
    options = [f"--prefix={prefix.decode()}", "-ojson"]
    dry_run = _import(shared_node, source.url, *options, "--dry-run")
    assert not _read_prefix(shared_node, prefix)
    real_run = _import(shared_node, source.url, *options)
    assert _read_prefix(shared_node, prefix) == MANY_ITEMS | EDGE_CASE_ITEMS
    revision = source.etcd("KV.Range", key=b"k")["header"]["revision"]
    for result in (dry_run, real_run):
        assert result.exit_code == Exit.FAILED
        counts = {"put": len(MANY_ITEMS | EDGE_CASE_ITEMS), "skipped": 3, "etcd_revision": revision}
        assert json.loads(result.stdout) == counts
        assert "skipped z/leased: key is attached to etcd lease abc" in result.stderr
        assert "skipped z/large: value is too large (1900000 bytes" in result.stderr
        assert "longlong: key is too large" in result.stderr


def test_etcd_prefix_selects_keys(source: Source, shared_node: Cluster, prefix: bytes) -> None:
    real_run = _import(shared_node, source.url, f"--prefix={prefix.decode()}", "--etcd-prefix=em")
    assert (real_run.exit_code, _read_prefix(shared_node, prefix)) == (Exit.DONE, {b"empty": b""})
    no_match = _import(shared_node, source.url, "--etcd-prefix=none")
    assert (no_match.exit_code, "no keys found with this prefix" in no_match.stderr) == (
        Exit.USAGE,
        True,
    )


def _read_many(source: Source, compacts: bool) -> dict[bytes, bytes]:
    """Read `MANY_ITEMS` page by page, and overwrite the last key after each page."""

    async def read() -> dict[bytes, bytes]:
        values = {}
        async for page in read_pages(_source_options(source.url, b"many/")):
            values |= {item.key: item.value for item in page.items}
            revision = source.etcd("KV.Put", key=max(MANY_ITEMS), value=b"later")["header"][
                "revision"
            ]
            if compacts:
                source.etcd("KV.Compact", revision=revision)
        return values

    try:
        return asyncio.run(read())
    finally:
        source.etcd("KV.Put", key=max(MANY_ITEMS), value=MANY_ITEMS[max(MANY_ITEMS)])


def test_all_pages_are_read_at_one_revision(source: Source) -> None:
    assert _read_many(source, compacts=False) == MANY_ITEMS


def test_compaction_between_pages_is_reported(source: Source) -> None:
    with pytest.raises(
        PreconditionError, match=r"etcd compacted revision \d+ .* No keys were imported. Retry"
    ):
        _read_many(source, compacts=True)


def test_tls_with_a_certificate_or_a_password(
    shared_node: Cluster, prefix: bytes, tmp_path: Path
) -> None:
    certs = tmp_path / "certs"
    for args in (["cluster", "n1", "--etcd"], ["etcd", "root"]):
        assert _dkvctl("certs", *args, f"--dir={certs}").exit_code == Exit.DONE
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    ca = certs / "etcd-ca.crt"
    tls = [f"--cert-file={certs}/n1.etcd.crt", f"--key-file={certs}/n1.etcd.key"]
    tls += [f"--trusted-ca-file={ca}", "--client-cert-auth", "--bcrypt-cost=4"]

    def tls_options(user: str) -> list[str]:
        pair = [f"--etcd-cert={certs}/{user}.etcd.crt", f"--etcd-key={certs}/{user}.etcd.key"]
        return [f"--etcd-cacert={ca}", *pair]

    with real_etcd(tmp_path / "etcd", *tls, second_url=url) as address:
        for line in ("put k v", "user add root:secret", "auth enable"):
            Etcdctl(address)(line)
        as_root = [*tls_options("admin"), "--etcd-user=root"]
        for endpoint, options, password, code, message in (
            (url, [], None, Exit.USAGE, "is not trusted"),
            (url, [f"--etcd-cacert={ca}"], None, Exit.UNAVAILABLE, "requires --etcd-cert"),
            (url, tls_options("admin"), None, Exit.DENIED, "permission denied"),
            (url, as_root, "wrong", Exit.DENIED, "authentication failed"),
            (f"http://{address}", [], None, Exit.DENIED, "Use --etcd-user"),
            (url, [*as_root, f"--prefix={prefix.decode()}password/"], "secret", Exit.DONE, ""),
            (url, [*tls_options("root"), f"--prefix={prefix.decode()}cert/"], None, Exit.DONE, ""),
        ):
            result = _import(shared_node, endpoint, *options, password=password)
            assert (result.exit_code, message in result.stderr) == (code, True), result.output
    assert _read_prefix(shared_node, prefix) == {b"password/k": b"v", b"cert/k": b"v"}


@pytest.mark.nightly
def test_no_tls_connection_outlives_the_event_loop(tmp_path: Path) -> None:
    assert _dkvctl("certs", "cluster", "n1", "--etcd", f"--dir={tmp_path}").exit_code == Exit.DONE
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    ca = tmp_path / "etcd-ca.crt"
    tls = [f"--cert-file={tmp_path}/n1.etcd.crt", f"--key-file={tmp_path}/n1.etcd.key"]

    async def read() -> None:
        async for _ in read_pages(_source_options(url, cacert=ca)):
            pass

    with real_etcd(tmp_path / "etcd", *tls, second_url=url):
        for _ in range(40):  # Each run races the TLS shutdown against closing the event loop.
            asyncio.run(read())
    gc.collect()  # an open socket warns, and a warning fails the test


@pytest.mark.parametrize(
    ("url", "option", "code", "message"),
    [
        ("http://127.0.0.1:1", "--dry-run", Exit.UNAVAILABLE, "Check the address"),
        ("127.0.0.1:1", "--dry-run", Exit.USAGE, "must be http://HOST:PORT"),
        ("http://me:secret@host", "--dry-run", Exit.USAGE, "must be http://HOST:PORT"),
        ("http://host", "--etcd-cacert=ca", Exit.USAGE, "require an https:// URL"),
        ("https://host", "--etcd-cert=none", Exit.USAGE, "--etcd-key: No such file"),
        ("https://host", "--etcd-user=me", Exit.USAGE, "set DKVCTL_ETCD_PASSWORD"),
        ("https://host", "file", Exit.USAGE, "either PATH or --from-etcd"),
    ],
)
def test_invalid_option_gets_specific_error(
    shared_node: Cluster, url: str, option: str, code: Exit, message: str
) -> None:
    result = _import(shared_node, url, option)
    assert (result.exit_code, message in result.stderr) == (code, True), result.output

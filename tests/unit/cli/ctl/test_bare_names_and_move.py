"""How `dkvctl` treats a bare name, and when `move` overwrites."""

import shlex
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner

from dkv import Client
from dkv.testing import MemoryCluster
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit

_CONTENTS = {"db": "1", "db/host": "2", "db2": "3", "new/host": "4"}


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    kv = cluster.client(timeout=30)
    for key, value in _CONTENTS.items():
        kv.put(key, value)
    return kv


@pytest.fixture
def ctl(cluster: MemoryCluster) -> Callable[..., str]:
    def run(line: str, code: int = 0) -> str:
        args = shlex.split(f"--endpoint {cluster.endpoint} --insecure --timeout 30s {line}")
        result = CliRunner().invoke(cli, args, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    return run


def contents(kv: Client) -> dict[str, str]:
    return {item.key.decode(): item.text for item in kv.list("")}


@pytest.mark.parametrize("line", ["copy db x/", "move new/ db", "revert db 1 --prefix --yes"])
def test_bare_name_needs_the_raw_option(kv: Client, ctl: Callable[..., str], line: str) -> None:
    assert "write db/ for the folder, or add --raw-prefix" in ctl(line, Exit.USAGE)
    assert contents(kv) == _CONTENTS
    ctl(f"{line} --raw-prefix")
    assert contents(kv) != _CONTENTS


@pytest.mark.parametrize("names", ["db/ new/", "--single-key db/host new/host"])
def test_move_asks_before_it_overwrites(kv: Client, ctl: Callable[..., str], names: str) -> None:
    assert 'add --yes to overwrite 1 key ("new/host")' in ctl(f"move {names}", Exit.USAGE)
    assert contents(kv) == _CONTENTS
    assert ctl(f"move {names} --yes") == "moved 1 key\n"
    assert contents(kv) == {"db": "1", "db2": "3", "new/host": "2"}


def test_bare_name_in_a_transaction(kv: Client, ctl: Callable[..., str]) -> None:
    assert "add --raw-prefix" in ctl("txn --then 'move db x'", Exit.USAGE)
    ctl("txn --then 'move db x --raw-prefix'")
    assert list(contents(kv)) == ["new/host", "x", "x/host", "x2"]


def test_move_to_a_free_name_does_not_ask(kv: Client, ctl: Callable[..., str]) -> None:
    ctl("move --single-key db new/db")
    assert contents(kv) == {"db/host": "2", "db2": "3", "new/db": "1", "new/host": "4"}
    assert 'key "db" not found' in ctl("copy --single-key db x", Exit.NOT_FOUND)


def test_grant_says_what_a_bare_name_covers(ctl: Callable[..., str]) -> None:
    output = ctl("access grant web --read db")
    assert 'web may read "db", read the prefix "db/" (role @web)' in output
    assert 'Took "db" as that key and the folder "db/"' in output
    assert "wider" not in ctl("access grant web --read db")
    ctl("access test web get db2", Exit.FAILED)
    assert "Took" not in ctl("access grant web --read db --raw-prefix")
    ctl("access test web get db2")
    assert "wider access" in ctl("access grant web --read db")
    assert "user web has no permissions" in ctl("access remove web db")

"""`dkvctl access user` on a `MemoryCluster`."""

import json
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner

from dkv.testing import MemoryCluster
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.etcd.passwords import cheap_hash

Ctl = Callable[..., str]


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def ctl(cluster: MemoryCluster) -> Iterator[Ctl]:
    """Runs dkvctl against a cluster that has the writer "web", with a password."""
    with cluster.client() as kv:
        kv.access.user("web", "writer", cheap_hash("sesame"))

        def run(line: str, stdin: str = "", code: Exit = Exit.OK) -> str:
            options = ["--insecure", f"--endpoint={cluster.endpoint}", "--timeout=20s"]
            result = CliRunner().invoke(cli, [*options, *line.split()], input=stdin)
            assert result.exit_code == code, result.output
            return result.output

        yield run


def test_only_given_fields_change(ctl: Ctl) -> None:
    assert "reader and authenticates with a password" in ctl("access user web --role reader")
    assert "(unchanged)" in ctl("access user web --role reader")
    assert "has role reader" in ctl("access test web put k", code=Exit.FAILED)
    assert "reader, with a password" in ctl("access list web")


def test_password_hash_is_hidden(ctl: Ctl) -> None:
    output = ctl("-o json access list web")
    [user] = json.loads(output)["users"]
    assert (user["name"], user["has_password"]) == ("web", True)
    assert "argon2" not in output


def test_password_length_is_limited(ctl: Ctl) -> None:
    for password in ("\n", "x" * 1_025):
        assert "1 to 1024 bytes" in ctl("access user web --password", password, Exit.USAGE)


def test_removed_user_is_not_found(ctl: Ctl) -> None:
    assert "user web removed" in ctl("access user web --remove")
    ctl("access user web --remove", code=Exit.NOT_FOUND)
    assert "specify --role" in ctl("access user web --password", "x\n", Exit.NOT_FOUND)


def test_revocation_is_given_as_the_reason_for_a_denial(cluster: MemoryCluster, ctl: Ctl) -> None:
    cluster.client(name="api")
    cluster.revoke("api")
    assert "no: all certificates issued to api" in ctl("access test api get k", code=Exit.FAILED)

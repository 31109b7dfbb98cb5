"""`dkvctl access` on a `MemoryCluster`."""

import json
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner

from dkv._protocol.access import User
from dkv.testing import MemoryCluster
from dkv_cli.ctl.commands.access import _build_row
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
    """Runs dkvctl against a cluster that has the user "web", with a password."""
    with cluster.client() as kv:
        kv.access.user_add("web", cheap_hash("sesame"))

        def run(line: str, stdin: str = "", code: Exit = Exit.OK) -> str:
            options = ["--insecure", f"--endpoint={cluster.endpoint}", "--timeout=20s"]
            result = CliRunner().invoke(cli, [*options, *line.split()], input=stdin)
            assert result.exit_code == code, result.output
            return result.output

        yield run


@pytest.mark.parametrize(("timestamp_ms", "time"), [(0, ""), (10**12, "2001-09-09T01:46:40Z")])
def test_list_shows_only_known_times(timestamp_ms: int, time: str) -> None:
    user = User("web", roles=(), password="", serial=0, author="restore", timestamp_ms=timestamp_ms)
    assert _build_row("user", user.name, "", user)["time"] == time


def test_allowing_role_is_named(ctl: Ctl) -> None:
    ctl("access grant web --read config/")
    assert "yes (role @web)" in ctl("access test web get config/k")
    assert "carries no role" in ctl("access test web put config/k", code=Exit.FAILED)
    assert ctl("access test web put k --certificate-role writer") == "yes (role writer)\n"


def test_grant_warns_only_about_wider_access(ctl: Ctl) -> None:
    for options in ("--read a/", "--read a/", "--write a/b/", "--read c/"):
        assert "warning" not in ctl(f"access grant web {options}")
    for options in ("--read a/b/", "--read c/d/"):
        assert "wider access through the role @web" in ctl(f"access grant web {options}")
    ctl("access role assign reader web")
    assert "role unassign reader web" in ctl("access grant web --write e/")


def test_role_grant_says_that_write_permission_stays(ctl: Ctl) -> None:
    ctl("access role add team")
    ctl("access role grant team k --write")
    assert 'may write "k" (unchanged)\nwarning' in ctl("access role grant team k")


def test_remove_checks_all_prefixes_first_and_prints_what_remains(ctl: Ctl) -> None:
    ctl("access grant web --write a/ --read b/")
    assert 'not granted "typo/"' in ctl("access remove web a/ typo/", code=Exit.NOT_FOUND)
    assert 'web may write the prefix "a/" (role @web)' in ctl("access remove web b/")
    assert "has no permissions" in ctl("access remove web")
    ctl("access remove web", code=Exit.NOT_FOUND)


def test_user_is_created_only_if_its_roles_exist(ctl: Ctl) -> None:
    ctl("access user add anna --role reader --role typo", code=Exit.NOT_FOUND)
    ctl("access role assign typo anna", code=Exit.NOT_FOUND)
    assert "Created user anna" in ctl("access role assign reader anna")
    assert "already exists" in ctl("access user add anna --role admin", code=Exit.FAILED)
    assert "roles: reader " in ctl("access list anna")


def test_password_can_be_removed(ctl: Ctl) -> None:
    assert "has a password" in ctl("access list")
    ctl("access user password web --none")
    assert "has a password" not in ctl("access list")


def test_password_hash_is_hidden(ctl: Ctl) -> None:
    output = ctl("-o json access list web")
    [user] = json.loads(output)["users"]
    assert (user["name"], user["has_password"]) == ("web", True)
    assert "argon2" not in output


def test_password_length_is_limited(ctl: Ctl) -> None:
    for password in ("\n", "x" * 1_025):
        assert "1 to 1024 bytes" in ctl("access user password web", password, Exit.USAGE)


def test_removed_user_is_not_found(ctl: Ctl) -> None:
    assert "user web deleted" in ctl("access user delete web")
    ctl("access user delete web", code=Exit.NOT_FOUND)
    assert "does not exist" in ctl("access user password web", "x\n", Exit.NOT_FOUND)


def test_revocation_is_given_as_the_reason_for_a_denial(cluster: MemoryCluster, ctl: Ctl) -> None:
    cluster.client(name="api")
    cluster.revoke("api")
    assert "no: all certificates issued to api" in ctl("access test api get k", code=Exit.FAILED)

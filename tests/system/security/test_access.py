"""`dkvctl access` and `dkvctl certs revoke`, and the clients of names with grants.

All tests share one node. Each has a client name of its own, and keys that begin with that name.
"""

import asyncio
import json
import shlex
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from dkv.client import Client, Denied, Invalid, LeaseLost
from dkv.security.certificate import Certificate
from dkv.security.identity import load_certificate
from dkv.security.issuing.authority import AUTHORITY_DAYS
from dkv.security.trust_file import load_trust
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.dkvctl import Ctl
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

_NUMBERS = count(1)


class Terminal:
    """Runs `dkvctl` in this process. In a line, NAME is the test's name and DIR the authority's
    folder."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.certs = cluster.directory / "certs"
        self.own = self.certs  # where the caller's files are

    def run(self, line: str, code: int = 0, who: str = "admin", endpoint: str = "") -> Result:
        files = [
            f"--{k}={self.own / path.name}" for k, path in self.cluster.client_options(who).items()
        ]
        shared = [f"--endpoint={endpoint or ','.join(self.cluster.endpoints())}", "--timeout=20"]
        words = shlex.split(line.replace("NAME", self.name).replace("DIR", str(self.certs)))
        result = CliRunner().invoke(cli, [*files, *shared, *words], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    def said(self, line: str, code: int = 0, who: str = "admin") -> str:
        return self.run(line, code, who).output.replace(self.name, "NAME")

    def json(self, line: str, code: int = 0) -> Any:
        return json.loads(self.run(f"-o json {line}", code).stdout)

    def certificate(self) -> Certificate:
        path = self.certs / f"{self.name}.cert"
        trust = load_trust(self.certs / "trust")
        return load_certificate(path, trust, None, ("admin", "writer", "reader"))


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("access"), size=1) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


@pytest.fixture
def name(shared: Cluster) -> str:
    """A new writer."""
    name = f"app{next(_NUMBERS):03}"
    issue(shared.authority, shared.directory / "certs", name, "writer")
    return name


@pytest.fixture
def ctl(shared: Cluster, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    monkeypatch.chdir(tmp_path)  # where there is no folder `certs`
    return Terminal(shared, name)


@pytest.fixture
def admin(shared: Cluster) -> Iterator[Client]:
    with shared.client() as kv:
        yield kv


@pytest.fixture
def app(shared: Cluster, name: str) -> Iterator[Client]:
    with shared.client(principal=name) as kv:
        yield kv


# -- the client ----------------------------------------------------------------------------------
def test_the_grants_of_one_call_are_one_entry(admin: Client, app: Client, name: str) -> None:
    """Else a running application would be restricted to the first of them for a moment."""
    assert admin.access_grant(name, read="config/", write=[b"a/", "b/"])
    assert not admin.access_grant(name, write="a/")
    assert app.access().names.keys() == {name}
    grants = admin.access().names[name]
    assert [x[:3] for x in grants] == [
        (b"a/", True, "admin"),
        (b"b/", True, "admin"),
        (b"config/", False, "admin"),
    ]
    before = admin.status()["log"]["last"]
    assert admin.access_remove(name, write=["a/", "b/"])
    assert admin.status()["log"]["last"] == before + 1


def test_the_grants_of_an_async_call_are_one_entry(shared: Cluster, name: str) -> None:
    async def entries() -> int:
        async with shared.async_client() as kv:
            await kv.access_remove(name)  # it opens the session
            before = (await kv.status())["log"]["last"]
            assert await kv.access_grant(name, read=["a/", "b/"], write="c/")
            return int((await kv.status())["log"]["last"] - before)

    assert asyncio.run(entries()) == 1


def test_an_empty_list_of_prefixes_does_not_mean_all(admin: Client, name: str) -> None:
    with pytest.raises(Invalid, match="needs a prefix"):
        admin.access_grant(name, read=[])
    admin.access_grant(name, read="")
    assert not admin.access_remove(name, read=[])
    assert admin.access_remove(name, read="")
    assert admin.access().names[name] == ()


def test_a_denied_renewal_loses_the_lease_at_once(admin: Client, app: Client, name: str) -> None:
    lease = app.lease(2)
    admin.access_remove(name)
    assert lease.lost.wait(WAIT_TIMEOUT_S)
    with pytest.raises(LeaseLost, match=f"renewal was denied .{name} has no grant"):
        lease.check()


def test_a_foreign_lease_fails_alone_among_renewals(
    shared: Cluster, admin: Client, app: Client, name: str
) -> None:
    leases = app.grant(60), admin.grant(60), app.grant(70)

    async def renew() -> list[Any]:
        async with shared.async_client(principal=name) as kv:
            return await asyncio.gather(*map(kv.renew, leases), return_exceptions=True)

    first, foreign, last = asyncio.run(renew())
    assert (first, type(foreign), last) == (60, Denied, 70)


def test_holder_waiter_and_observer_end_with_their_grant(
    admin: Client, app: Client, name: str
) -> None:
    """The other grant keeps their leases alive, so only their watches can tell them."""
    admin.access_grant(name, write=[f"{name}/lead/", f"{name}/other/"])
    holder, waiter = (app.election(f"{name}/lead", ttl=600) for _ in range(2))
    holder.campaign("a")
    holder.proclaim("b")
    leaders = holder.observe()
    assert getattr(next(leaders), "value", None) == b"b"
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(waiter.campaign, "c", WAIT_TIMEOUT_S)
        wait_until(lambda: admin.count(f"{name}/lead/") == 2, "the second one waits")
        admin.access_remove(name, write=f"{name}/lead/")
        assert isinstance(waiting.exception(), Denied)
    with pytest.raises(Denied):
        next(leaders)
    assert holder.lost.wait(WAIT_TIMEOUT_S)
    with pytest.raises(LeaseLost, match="has no grant to read"):
        holder.check()
    wait_until(lambda: not admin.count(f"{name}/lead/"), "both have left the queue")


def test_one_grant_is_enough_for_the_commands_within_its_prefix(ctl: Terminal, name: str) -> None:
    ctl.run("access grant NAME --write NAME/")
    lease = ctl.said("lease grant 60 -o raw", who=name).strip()
    for line, words in (
        ("put NAME/a/1 one", ""),
        (f"put NAME/leased v --lease {lease}", ""),
        ("add NAME/n", "1"),
        ("copy NAME/a/ NAME/b/", "1 key"),
        ("move NAME/b/ NAME/c/", "1 key"),
        ("list NAME/", "NAME/c/1"),
        ("history NAME/a/1", "one"),
        ("export a.jsonl --prefix NAME/", "exported 3 keys"),
        ("df NAME/", "NAME/a/"),
        ("lease list", "NAME/leased"),
        (f"lease keep-alive {lease} --once", "60 s"),
        (f"lease revoke {lease}", "1 key deleted"),
        ("delete NAME/c/ --prefix --yes", ""),
        ("health", "n1 leads"),
        ("health --live", "alive"),
        ("health --ready", "serves"),
        ("status", "n1"),
        ("member list", "n1"),
        ("access list", "NAME/"),
    ):
        assert words in ctl.said(line, who=name), line
    assert "may write" in ctl.said("list", Exit.DENIED, name)
    assert "needs admin" in ctl.said("access list other", Exit.DENIED, name)


def test_one_grant_is_enough_for_the_commands_that_wait(
    shared: Cluster, admin: Client, name: str, tmp_path: Path
) -> None:
    admin.access_grant(name, write=f"{name}/")
    ctl = Ctl(shared, tmp_path, name)
    written = admin.put(f"{name}/k", "seen")
    assert ctl.run("lock", f"{name}/job", "--", "echo", "held") == (0, "held\n")
    assert ctl.run("lock", "job", "--", "echo", "held")[0] == Exit.DENIED
    with ctl.start("watch", f"{name}/k", f"--revision={written.key_revision}") as watch:
        assert watch.stdout is not None
        assert any("seen" in line for line in watch.stdout)
        admin.access_remove(name)
        assert watch.wait(WAIT_TIMEOUT_S) == Exit.DENIED


# -- dkvctl access -------------------------------------------------------------------------------
def test_grants_are_given_listed_and_removed(ctl: Terminal, app: Client) -> None:
    said = ctl.said("access grant NAME --read config/ --write 'my app/' --read config/db/")
    assert "NAME may read config/, read config/db/, write 'my app/'\n" in said
    assert "first grant" in said
    assert ctl.said("access grant NAME --read config/").endswith("(unchanged)\n")
    rows = [line.split()[:4] for line in ctl.said("access list NAME").splitlines()[1:3]]
    assert rows == [["NAME", "read", "config/", "admin"], ["NAME", "read", "config/db/", "admin"]]

    said = ctl.said("access remove NAME --read config/ --read 'my app/'", Exit.NOT_FOUND)
    assert "no grant to read 'my app/': NAME may read config/, read" in said
    assert len(ctl.json("access list NAME")["names"][0]["grants"]) == 3
    said = ctl.said("access remove NAME --read config/db/")
    assert "config/db/ is still covered, by the grant to read config/\n" in said
    assert ctl.said("access remove NAME") == "NAME may do nothing\n"
    assert ctl.said("access list NAME").splitlines()[1].split() == ["NAME", "none"]
    with pytest.raises(Denied):
        app.get("config/db")
    assert not ctl.json("access remove NAME --forget")["restricted"]
    assert app.get("config/db") is None
    ctl.run("access remove NAME --forget", Exit.NOT_FOUND)
    assert "had no grants" in ctl.said("access remove NAME")


def test_required_grants_restrict_a_name_that_has_none(ctl: Terminal, app: Client) -> None:
    try:
        assert "a name without any may use no key" in ctl.said("access require on")
        assert ctl.json("access list")["required"]
        ctl.run("access test NAME get k", Exit.UNMET)
        with pytest.raises(Denied):
            app.get("k")
    finally:
        assert ctl.json("access require off") == {"required": False, "changed": True}
    assert app.get("k") is None


def test_a_test_says_what_the_command_then_does(ctl: Terminal, name: str) -> None:
    ctl.run("access grant NAME --read NAME/r/ --write NAME/w/")
    for place, is_written in (("r/", False), ("w/", True), ("", None)):
        ctl.run(f"put NAME/{place}k 1")
        for line, rest, writes in (
            ("get NAME/%sk", "", False),
            ("history NAME/%sk", "", False),
            ("list NAME/%s", "", False),
            ("put NAME/%sk", " 1", True),
            ("add NAME/%sk", "", True),
            ("copy NAME/%sk NAME/w/copy", "", False),
            ("move NAME/%sk NAME/w/moved", "", True),
            ("delete NAME/%s --prefix", " --yes", True),
        ):
            is_allowed = is_written or (is_written is False and not writes)
            said = ctl.json(f"access test NAME {line % place}", 0 if is_allowed else Exit.UNMET)
            done = ctl.run(line % place + rest, 0 if is_allowed else Exit.DENIED, name)
            assert is_allowed or said["reason"].partition(";")[2] in done.stderr
    ctl.run("access test NAME lock NAME/w")
    ctl.run("access test NAME lock NAME/r", Exit.UNMET)
    ctl.run("access test NAME watch NAME/r/ --prefix")
    ctl.run("access test NAME watch NAME/r --prefix", Exit.UNMET)


def test_a_test_depends_on_the_role_and_on_who_asks(ctl: Terminal, name: str) -> None:
    ctl.run("access grant NAME --write w/")
    assert "if NAME has the role writer" in ctl.said("access test NAME put w/k")
    assert "role reader" in ctl.said("access test NAME put w/k --role reader", Exit.UNMET)
    assert ctl.said("access test NAME put k --role admin") == "yes\n"
    assert ctl.said("access test NAME put w/k", who=name) == "yes\n"
    ctl.run("access test reader put k", Exit.UNMET, "reader")
    ctl.run("access test NAME put k", Exit.DENIED, "writer")  # it cannot see the grants of NAME
    ctl.run("access remove NAME --write w/", Exit.DENIED, "writer")


# -- dkvctl certs revoke -------------------------------------------------------------------------
def test_a_revocation_covers_a_certificate_from_a_fast_clock_for_its_whole_life(
    shared: Cluster, ctl: Terminal, name: str
) -> None:
    key = ctl.certificate().curve_key
    ahead_ms = time.time_ns() // 1_000_000 + 600_000
    longest = shared.authority.certify(name, key, "writer", ahead_ms - 1, AUTHORITY_DAYS)
    renewed = shared.authority.certify(name, key, "writer", ahead_ms, 1)
    (ctl.certs / f"{name}.cert").write_bytes(renewed.text)
    ctl.run("certs revoke NAME --dir DIR")
    (row,) = ctl.json("access list NAME")["revoked"]
    assert (row["serial"], row["key"]) == (ahead_ms, key.hex())
    assert row["until"] >= longest.not_after
    assert "revoked" in ctl.said("access list NAME")
    assert "no: the certificates of NAME" in ctl.said("access test NAME get k", Exit.UNMET)
    assert "--role" not in ctl.said("access test NAME put k", Exit.UNMET)
    assert ctl.json("access test NAME get k --renewed")["allowed"]


def test_verify_finds_a_revocation_in_the_folder_and_else_says_that_it_cannot(
    ctl: Terminal, tmp_path: Path
) -> None:
    ctl.run("certs revoke NAME --dir DIR")
    for name in ("trust", f"{ctl.name}.cert"):
        (tmp_path / name).write_bytes((ctl.certs / name).read_bytes())
    for files in ("DIR/NAME.cert", "NAME.cert --cacert DIR/trust"):
        assert "NAME.cert is revoked" in ctl.said(f"certs verify {files}", Exit.USAGE)
    assert "Only the cluster knows all revocations" in ctl.said("certs verify NAME.cert")
    ctl.run("certs renew NAME --dir DIR")
    ctl.run("certs verify DIR/NAME.cert")


def test_the_folder_is_found_beside_the_callers_files(ctl: Terminal) -> None:
    ctl.run("certs revoke NAME")
    assert "for the same key" not in ctl.said("certs renew NAME --dir DIR")


def test_without_the_folder_a_bundle_names_the_key(ctl: Terminal, name: str) -> None:
    ctl.run("certs client NAME --dir DIR --bundle stolen.dkvkey")
    ctl.own = shutil.copytree(
        ctl.certs, Path("laptop"), ignore=shutil.ignore_patterns("authority*")
    )
    assert "would let the old key in again" in ctl.said("certs revoke NAME")
    ctl.run("get k", Exit.DENIED, name)
    assert "of NAME, not of x" in ctl.said("certs revoke x --file stolen.dkvkey", Exit.USAGE)
    assert "--new-key NAME" in ctl.said("certs revoke NAME --file stolen.dkvkey")
    assert "for the same key" in ctl.said("certs renew NAME --dir DIR")
    keys = {row["key"] for row in ctl.json("access list NAME")["revoked"]}
    assert keys == {None, ctl.certificate().curve_key.hex()}


def test_prune_undoes_what_a_stolen_admin_key_has_done_to_the_revocations(
    ctl: Terminal, shared: Cluster, admin: Client, name: str
) -> None:
    ctl.run("certs client NAME-lost --dir DIR")
    ctl.run("certs revoke NAME-lost --dir DIR")
    lost = admin.access().revoked[-1]
    ctl.run("certs client NAME-boss --role admin --dir DIR")
    with shared.client(principal=f"{name}-boss") as attacker:
        attacker.access_revoke(name, serial=2**62, until=2**62)
        assert attacker.execute("access_unrevoke", lost.name, lost.serial, lost.author, lost.key)
    prune = "certs prune NAME-boss --dir DIR --yes"
    assert "certs revoke NAME-boss" in ctl.said(prune, Exit.UNMET)
    ctl.run("certs revoke NAME-boss --dir DIR")
    assert "--new-key admin" in ctl.said(prune, Exit.DENIED)
    ctl.run("certs client NAME-rescue --role admin --dir DIR")
    assert "1 revocation deleted" in ctl.said(prune, who=f"{name}-rescue")
    left = {each.name for each in admin.access().revoked if each.name.startswith(name)}
    assert left == {f"{name}-lost", f"{name}-boss"}
    with shared.client(principal=name) as app:
        app.put(name, "back")


def test_a_revocation_needs_no_session(admin: Client, name: str) -> None:
    before = admin.status()["machine"]["sessions"]
    assert admin.access_revoke(name, serial=1, until=2**40)
    assert admin.status()["machine"]["sessions"] <= before


def test_a_revoked_node_gets_in_only_with_a_new_key(
    ctl: Terminal, shared: Cluster, name: str
) -> None:
    def introduce() -> Any:
        files: dict[str, Any] = shared.client_options(f"{name}-node")
        with Client(shared.endpoints(), role="node", timeout=WAIT_TIMEOUT_S, **files) as kv:
            return kv.execute("introduce")

    ctl.run("certs node NAME-node --dir DIR")
    assert "renew --new-key NAME-node" in ctl.said("certs revoke NAME-node --dir DIR")
    with pytest.raises(Denied, match="revoked"):
        introduce()
    ctl.run("certs renew --new-key NAME-node --dir DIR")
    assert introduce()["members"]


def test_a_refused_revocation_changes_nothing(ctl: Terminal, admin: Client, name: str) -> None:
    def state() -> Any:
        return admin.access(), {path: path.read_bytes() for path in ctl.certs.iterdir()}

    before = state()
    ctl.run("certs cluster n1 --dir other")
    for line, code, words in (
        ("n1 --dir DIR", Exit.USAGE, "dkvctl member remove n1"),
        ("n1", Exit.USAGE, "dkvctl member remove n1"),
        ("server --dir DIR --force", Exit.USAGE, "--new-key server"),
        ("server", Exit.USAGE, "--new-key server"),
        ("admin", Exit.UNMET, "the certificate that you use"),
        ("typo --dir DIR", Exit.NOT_FOUND, "no certificate of typo"),
        ("NAME --dir other", Exit.USAGE, "is not in other"),
        ("NAME --file other/admin.cert", Exit.USAGE, "another cluster"),
        ("NAME --file DIR/NAME.key", Exit.USAGE, "neither a certificate"),
    ):
        assert words in ctl.said(f"certs revoke {line}", code), line
    ctl.run("certs revoke NAME --dir DIR", Exit.DENIED, "writer")
    nowhere = f"127.0.0.1:{free_ports(1)[0]}"
    away = ctl.run("certs revoke NAME --dir DIR --timeout 0.1", Exit.UNAVAILABLE, endpoint=nowhere)
    assert "nothing was revoked" in away.stderr
    assert state() == before


def test_an_admin_revokes_itself_with_force_and_comes_back(ctl: Terminal) -> None:
    ctl.run("certs client boss --role admin --dir DIR")
    shutil.copytree(ctl.certs, "before")
    ctl.run("certs renew boss --new-key --dir DIR")
    ctl.run("certs revoke boss --dir DIR --file before/boss.cert --force", who="boss")
    assert len(ctl.json("access list boss")["revoked"]) == 2
    ctl.run("access list", Exit.DENIED, "boss")
    ctl.run("certs renew boss --dir DIR")
    ctl.run("access list", who="boss")

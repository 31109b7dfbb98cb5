"""`dkvctl member`, `leader` and `health` with real nodes: correct and mistyped commands."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from dkv.errors import ExitCode
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster

_PATIENCE_S = 40.0
_BIG = 6 * 2**20  # more than a client's frame holds by default


class AdminShell:
    """Runs `dkvctl` with an admin's certificate."""

    def __init__(self, cluster: Cluster) -> None:
        files = cluster.client_options()
        given = [f"--{option}={path}" for option, path in files.items() if option != "insecure"]
        self._cluster = cluster
        self._options = given or ["--insecure"]

    def command(self, *words: str) -> list[str]:
        running = [n for n in self._cluster.names if n in self._cluster.processes]
        endpoints = ",".join(self._cluster.endpoints(*running))
        shared = [f"--endpoint={endpoints}", *self._options, "--timeout=10", "-o", "json"]
        return [sys.executable, "-m", "dkv_cli.ctl.main", *shared, *words]

    def type(self, *words: str) -> tuple[int, Any, str]:
        """Run a command. Returns the exit code, the JSON output and the text on standard error."""
        done = subprocess.run(
            self.command(*words), capture_output=True, text=True, timeout=_PATIENCE_S, check=False
        )
        assert "Traceback" not in done.stderr, done.stderr
        return done.returncode, json.loads(done.stdout) if done.stdout else None, done.stderr

    def roles(self) -> dict[str, str]:
        code, members, _said = self.type("member", "list")
        assert code == Exit.DONE
        return {m["name"]: m["role"] for m in members}

    def with_newcomer(self, name: str, *words: str) -> tuple[int, str]:
        """Run a command, and start the node as soon as it is invited.

        Returns the exit code and the messages.
        """
        typed = subprocess.Popen(self.command(*words), stderr=subprocess.PIPE, text=True)
        try:
            give_up = time.monotonic() + _PATIENCE_S
            while name not in self.roles():
                assert time.monotonic() < give_up
            self._cluster.prepare_join(name)
            self._cluster.start(name)
            _out, said = typed.communicate(timeout=_PATIENCE_S)
            return typed.returncode, said
        finally:
            typed.kill()


@pytest.fixture(params=["secure", "insecure"])
def either(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, secure=request.param == "secure") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def test_a_member_is_added_and_replaced_by_commands_even_after_an_interruption(
    either: Cluster,
) -> None:
    admin = AdminShell(either)
    code, said = admin.with_newcomer("n4", "member", "add", "n4")
    assert (code, admin.roles()["n4"]) == (Exit.DONE, "voter"), said
    assert "but with --name n4" in said
    assert "n4 is a voter" in said

    code, _out, said = admin.type("member", "replace", "n4", "n5", "--wait", "0.5")
    assert (code, admin.roles()["n5"]) == (Exit.UNMET, "invited"), said
    assert admin.type("health")[0] == Exit.UNHEALTHY
    code, said = admin.with_newcomer("n5", "member", "replace", "n4", "n5")
    assert code == Exit.DONE, said
    assert either.wait("n4") == ExitCode.REMOVED
    assert sorted(admin.roles()) == ["n1", "n2", "n3", "n5"]
    code, found, said = admin.type("health")
    assert (code, found["voters"], found["survives"], found["problems"]) == (0, 4, 1, []), said


def test_a_node_that_is_killed_while_joining_goes_on_with_the_same_command(
    cluster: Cluster,
) -> None:
    """It is killed once its directory exists, once it is a member, and once it serves clients.

    Finally its local settings are deleted.
    """
    admin = AdminShell(cluster)
    assert admin.type("member", "add", "n4", "--wait", "0")[0] == Exit.DONE
    cluster.prepare_join("n4")
    directory = cluster.data_dir("n4")
    for reached in (
        lambda: (directory / "log.db").exists(),
        lambda: "is a member now" in cluster.read_log("n4"),
        lambda: "serves clients" in cluster.read_log("n4"),
    ):
        cluster.start("n4")
        give_up = time.monotonic() + _PATIENCE_S
        while not reached():
            assert cluster.processes["n4"].poll() is None, cluster.read_log("n4")
            assert time.monotonic() < give_up, cluster.read_log("n4")
            time.sleep(0.001)
        cluster.kill("n4")
    (directory / "local_settings.db").unlink()
    cluster.start("n4")
    cluster.wait_serving("n4")
    give_up = time.monotonic() + _PATIENCE_S
    while admin.roles()["n4"] != "voter":
        assert time.monotonic() < give_up
    assert sorted(admin.roles()) == ["n1", "n2", "n3", "n4"]


def test_a_dry_run_shows_the_steps_and_changes_nothing(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    before = admin.roles()
    code, steps, _said = admin.type("member", "replace", "n3", "n4", "--dry-run")
    numbers = [(s["voters"], s["majority"], s["survives"]) for s in steps]
    assert (code, numbers) == (Exit.DONE, [(3, 2, 1), (3, 2, 1), (4, 3, 1), (3, 2, 1)])
    for words in (
        "member remove n9",
        "member promote n9",
        "member add n1 --learner",
        "member update n9 --peer-address h:1",
    ):
        code, _out, said = admin.type(*words.split(), "--dry-run")
        assert (code, "the change would be refused" in said) == (Exit.UNMET, True), (words, said)
    assert admin.roles() == before


def test_mistyped_commands_are_refused_and_harmless(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    pids = {name: process.pid for name, process in cluster.processes.items()}
    for words, expected in (
        ("member add n4 nonsense", Exit.USAGE),
        ("member add n4 10.0.0.4:2380 --client-address ::1:5", Exit.USAGE),
        ("member update n2 --peer-address 10.0.0.2:99999", Exit.USAGE),
        ("member update n2", Exit.USAGE),
        ("member replace n2 n4 --wait 0", Exit.USAGE),
        ("member replace n9 n9", Exit.NOT_FOUND),
        ("member replace n9 n4", Exit.NOT_FOUND),
        ("member remove n9", Exit.NOT_FOUND),
        ("member promote n9", Exit.NOT_FOUND),
        ("member add n1 --learner", Exit.UNMET),
        ("leader transfer n9", Exit.NOT_FOUND),
        ("health --live --ready", Exit.USAGE),
    ):
        code, _out, said = admin.type(*words.split())
        assert code == expected, (words, said)
    cluster.wait_serving()
    assert {n: p.pid for n, p in cluster.processes.items() if p.poll() is None} == pids
    assert sorted(admin.roles()) == ["n1", "n2", "n3"]


def test_health_names_a_silent_member_and_another_one_cannot_be_removed(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    leader = cluster.leader()
    lost, other = (n for n in cluster.names if n != leader)
    assert admin.type("health")[0] == Exit.DONE
    assert admin.type("health", "--may-stop", other)[0] == Exit.DONE
    assert admin.type("health", "--may-stop", "n9")[0] == Exit.NOT_FOUND
    cluster.kill(lost)
    assert admin.type("health", "--may-stop", other)[0] == Exit.UNHEALTHY
    code, found, said = admin.type("health")
    assert (code, found["alive"], found["survives"]) == (Exit.UNHEALTHY, 2, 0)
    assert f"{lost} is silent" in said
    for words in (("--dry-run",), ()):
        code, _out, said = admin.type("member", "remove", other, *words)
        assert code == Exit.UNMET, said
    assert admin.type("health", "--ready")[0] == Exit.DONE
    cluster.kill(other)
    assert admin.type("health", "--live")[0] == Exit.DONE
    assert admin.type("health", "--ready", "--timeout=2")[0] == Exit.UNHEALTHY
    assert admin.type("health", "--timeout=2")[0] == Exit.UNHEALTHY


@pytest.mark.parametrize("pin", [(), ("--pin",)], ids=["all", "pinned"])
def test_health_never_counts_a_member_that_died_before_it_began(
    cluster: Cluster, pin: tuple[str, ...]
) -> None:
    """It runs in this process, so that it asks while the leader still calls the member alive."""
    leader = cluster.leader()
    files = [f"--{name}={path}" for name, path in cluster.client_options().items()]
    words = [f"--endpoint={cluster.endpoints(leader)[0]}", *files, *pin, "health"]
    assert "3 of 3 voters are up" in CliRunner().invoke(cli, words).output
    cluster.kill(next(n for n in cluster.names if n != leader))
    done = CliRunner().invoke(cli, words)
    assert "2 of 3 voters are up; 0 more may fail" in done.output
    assert done.exit_code != Exit.DONE


def test_status_shows_no_lag_for_the_time_that_it_waited_for_a_dead_endpoint(
    cluster: Cluster,
) -> None:
    """The third node is no endpoint, so `status` learns of it only after the wait. The puts
    end during that wait, so hardly an entry comes between the answers that must be compared."""
    leader = cluster.leader()
    dead = next(n for n in cluster.names if n != leader)
    cluster.kill(dead)
    files = [f"--{name}={path}" for name, path in cluster.client_options().items()]
    endpoints = ",".join(cluster.endpoints(leader, dead))
    arguments = [f"--endpoint={endpoints}", *files, "--timeout=5", "status", "-o", "json"]
    with ThreadPoolExecutor() as pool, cluster.client(leader) as kv:
        end_s = time.monotonic() + 3
        status = pool.submit(CliRunner().invoke, cli, arguments)
        while time.monotonic() < end_s:
            kv.put("k", "v")
    lags = {row["node"]: row["lag"] for row in json.loads(status.result().stdout)}
    assert lags.pop(dead) is None
    assert lags[leader] < 10


def test_health_counts_a_member_that_only_the_leader_reaches(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    hidden = next(n for n in cluster.names if n != cluster.leader())
    assert admin.type("member", "update", hidden, "--client-address=127.0.0.1:1")[0] == Exit.DONE
    code, found, said = admin.type("health")
    assert (code, found["alive"]) == (Exit.DONE, 3), said


def test_leadership_is_shown_and_transferred(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    leader = admin.type("leader", "show")[1]["leader"]
    transferee = next(n for n in cluster.names if n != leader)
    code, found, said = admin.type("leader", "transfer", transferee)
    assert (code, found["leader"]) == (Exit.DONE, transferee), said
    assert admin.type("leader", "show")[1]["leader"] == transferee


def test_a_joining_node_adopts_the_clusters_limits(
    tmp_path: Path,
) -> None:
    wide = {"value_bytes_max": str(_BIG), "request_bytes_max": str(2 * _BIG)}
    with Cluster(tmp_path) as cluster:
        cluster.start(**wide)
        cluster.wait_serving()
        code, said = AdminShell(cluster).with_newcomer("n4", "member", "add", "n4")
        assert code == Exit.DONE, said
        with cluster.client("n4") as kv:
            kv.put(b"big", bytes(_BIG))
            item = kv.get(b"big")
        assert item is not None
        assert item.value == bytes(_BIG)
        cluster.kill("n4")
        cluster.start("n4", join="")
        with cluster.client("n4") as kv:
            kv.put(b"big", bytes(_BIG))


def test_the_members_are_set_as_the_hooks_of_the_chart_do_it(tmp_path: Path) -> None:
    """The first command begins before any node runs. The last one removes the leader."""
    with Cluster(tmp_path) as cluster:
        shared = [f"--endpoint={','.join(cluster.endpoints())}", f"--certs={tmp_path / 'certs'}"]
        five = [*cluster.names, "n4", "n5"]
        with ThreadPoolExecutor() as pool:
            words = [*shared, "member", "set", *five, "--no-wait", f"--wait={_PATIENCE_S}"]
            early = pool.submit(CliRunner().invoke, cli, words)
            cluster.start()
        assert early.result().exit_code == Exit.DONE, early.result().output
        for name in ("n4", "n5"):
            cluster.prepare_join(name)
            cluster.start(name)
        admin = AdminShell(cluster)
        code, _out, said = admin.type("member", "set", *five)
        assert code == Exit.DONE, said
        roles = admin.roles()
        assert sorted(roles.values()) == ["leader", *4 * ["voter"]]

        kept = [name for name in five if roles[name] == "voter"][1:]
        code, steps, said = admin.type("member", "set", *kept, "--dry-run")
        assert (code, [step["voters"] for step in steps]) == (Exit.DONE, [5, 4, 3]), said
        unconfirmed = CliRunner().invoke(cli, [*shared, "member", "set", *kept])
        assert (unconfirmed.exit_code, sorted(admin.roles())) == (Exit.USAGE, five)
        for _ in range(2):
            code, _out, said = admin.type("member", "set", *kept, "--no-wait", "--yes")
            assert (code, sorted(admin.roles())) == (Exit.DONE, kept), said


def test_a_node_that_missed_a_change_does_not_vouch_for_the_members(cluster: Cluster) -> None:
    """Helm stops the pods that the list lacks as soon as the command ends with 0."""
    admin = AdminShell(cluster)
    cluster.kill("n3")
    assert admin.type("member", "set", "n1", "n2", "n3", "n4", "--no-wait")[0] == Exit.DONE
    cluster.stop("n1", "n2")
    cluster.start("n3")
    assert admin.type("health", "--live")[0] == Exit.DONE
    words = ["member", "set", "n1", "n2", "n3", "--no-wait", "--yes", "--wait=1", "--timeout=1"]
    code, _out, said = admin.type(*words)
    assert code == Exit.UNAVAILABLE, said

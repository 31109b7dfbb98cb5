"""Nodes that all have the same options decide by themselves whether they found, join or wait.

The nodes are called 1, 2, …, so that one pattern gives each a loopback address of its own.
"""

import fcntl
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from dkv.client import Client
from dkv.errors import ExitCode
from dkv.release import CURRENT_RELEASE
from dkv_actors.storage import archive
from dkv_actors.storage.log_db import SqliteLogStore
from tests.support.dkvctl import Ctl
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.membership import Operator
from tests.support.processes.ports import free_ports
from tests.support.processes.restore import restore_all
from tests.support.waiting import wait_until

INITIAL_MEMBERS = ("1", "2", "3")


class Alike(Cluster):
    """Three founders and two more nodes, whose options differ only in name and place."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, size=1)
        self.names = [*INITIAL_MEMBERS, "4", "5"]
        peer, client, self.http = free_ports(3)
        self.hosts = {name: f"127.0.0.{name}" for name in self.names}
        self.peer_ports = dict.fromkeys(self.names, peer)
        self.client_ports = dict.fromkeys(self.names, client)
        for name in self.names:
            issue(self.authority, directory / "certs", name, "node")

    def flags(self, name: str, **_changes: str) -> list[str]:
        return [
            "--initial-cluster=1,2,3",
            "--host=127.0.0.{name}",
            f"--certs={self.directory / 'certs'}",
            f"--name={name}",
            f"--data-dir={self.data_dir(name)}",
            f"--listen-peer-address={self.hosts[name]}:{self.peer_ports[name]}",
            f"--listen-client-address={self.hosts[name]}:{self.client_ports[name]}",
            f"--metrics-address={self.hosts[name]}:{self.http}",
        ]

    def probe(self, name: str, path: str) -> tuple[int, str]:
        connection = HTTPConnection(self.hosts[name], self.http, timeout=self.wait_timeout_s)
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, HTTPException):  # it does not listen yet, or starts again
            return 0, ""
        finally:
            connection.close()

    def wait_unready(self, name: str, why: str) -> None:
        wait_until(lambda: why in self.probe(name, "/readyz")[1], f"{name} says {why!r}")

    def change(self, op: str, name: str) -> None:
        Operator(self).execute(op, name=name)

    def wait_voting(self, *names: str) -> None:
        """Wait until these nodes vote, and have the key that the founders wrote."""
        with self.client(*INITIAL_MEMBERS) as kv:

            def voters() -> set[str]:
                survey = kv.execute("member_list")
                members = () if survey["pending"] else survey["members"]
                return {m["name"] for m in members if m["role"] in ("voter", "leader")}

            for name in names:
                with self.client(name) as own:
                    assert own.get("k") is not None
            wait_until(lambda: voters() >= set(names), f"{names} vote")

    def wipe(self, name: str) -> None:
        self.kill(name)
        shutil.rmtree(self.data_dir(name))

    def former(self, name: str) -> list[str]:
        return sorted(path.name for path in self.data_dir(name).glob("former/*"))


@pytest.fixture
def alike(tmp_path: Path) -> Iterator[Alike]:
    """The founders serve, and hold the key `k`."""
    with Alike(tmp_path) as made:
        made.start(*INITIAL_MEMBERS)
        made.wait_serving(*INITIAL_MEMBERS)
        with made.client(*INITIAL_MEMBERS) as kv:
            kv.put("k", "v")
        yield made


def test_a_newcomer_waits_alive_and_stops_cleanly_and_joins_when_it_is_invited(
    alike: Alike,
) -> None:
    alike.start("4", "5")
    for name in ("4", "5"):
        alike.wait_unready(name, f"dkvctl member add {name}")
    assert alike.probe("4", "/livez") == (200, "ok\n")
    assert alike.probe("4", "/readyz")[0] == 503
    assert alike.stop("5") == {"5": 0}
    alike.change("member_add", "4")
    alike.wait_voting("4")
    with alike.client("4") as kv:
        told = [member["client_address"] for member in kv.members()["members"]]
    assert sorted(told) == alike.endpoints("1", "2", "3", "4")


def test_a_node_is_alive_and_unready_for_as_long_as_it_reads_its_state(alike: Alike) -> None:
    """A lease on the file holds the node up where a large state would."""
    alike.stop("3")
    with (alike.data_dir("3") / "state.db").open("rb") as state:
        fcntl.fcntl(state, fcntl.F_SETSIG, signal.SIGURG)  # ignored; SIGIO would end the test
        fcntl.fcntl(state, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        alike.start("3")
        wait_until(lambda: fcntl.fcntl(state, fcntl.F_GETLEASE) != fcntl.F_WRLCK, "3 opens it")
        assert alike.probe("3", "/livez") == (200, "ok\n")
        status, why = alike.probe("3", "/readyz")
        assert (status, "it reads its files" in why) == (503, True)
    wait_until(lambda: alike.probe("3", "/readyz")[0] == 200, "3 is ready")


def test_a_wiped_founder_that_started_alone_waits_for_its_replacement_and_joins(
    alike: Alike,
) -> None:
    alike.stop("1", "2")
    alike.wipe("3")
    alike.start("3")
    alike.wait_unready("3", "it waits for 1, 2")
    alike.start("1", "2")
    alike.wait_unready("3", "dkvctl member replace 3")
    alike.change("member_replace", "3")
    alike.wait_voting("3")
    assert alike.former("3") == []  # its attempt to found held nothing


def test_a_wiped_founder_to_which_no_member_writes_finds_its_cluster(alike: Alike) -> None:
    """The members ignore a name that is only invited."""
    alike.wipe("3")
    alike.change("member_remove", "3")
    alike.change("member_add", "3")
    alike.start("3")
    alike.wait_voting("3")


def test_a_node_that_starts_again_keeps_the_options_that_it_read_from_a_pipe(alike: Alike) -> None:
    """Without --initial-cluster, it would know nobody."""
    alike.wipe("3")
    line = [*alike.launcher("3"), *alike.flags("3")[1:], "--env-file=/dev/stdin"]
    with alike.log_path("3").open("wb") as lines:
        node = alike.processes["3"] = subprocess.Popen(line, stdin=subprocess.PIPE, stderr=lines)
    assert node.stdin is not None
    with node.stdin:
        node.stdin.write(b"DKV_INITIAL_CLUSTER=1,2,3\n")
    wait_until(
        lambda: "waits to join" in alike.read_log("3") or node.poll() is not None, "3 decides"
    )
    assert node.poll() is None


def test_removed_members_come_back_on_their_old_directories(alike: Alike) -> None:
    """4 is removed while it runs, 5 while it is stopped."""
    alike.start("4", "5")
    for name in ("4", "5"):
        alike.change("member_add", name)
    alike.wait_voting("4", "5")
    alike.stop("5")
    alike.change("member_remove", "5")
    alike.change("member_remove", "4")
    assert alike.wait("4") == ExitCode.REMOVED
    alike.change("member_add", "5")
    alike.start("4", "5")
    alike.wait_unready("4", "dkvctl member add 4")
    alike.change("member_add", "4")
    alike.wait_voting("4", "5")
    for name in ("4", "5"):
        assert alike.former(name) == ["1"]
        assert (alike.data_dir(name) / "former/1/log.db").exists()


def test_a_newcomer_whose_disk_was_removed_before_it_got_an_entry_joins_with_another(
    alike: Alike,
) -> None:
    alike.start("4")
    alike.wait_unready("4", "dkvctl member add 4")
    alike.stop("4")
    with closing(SqliteLogStore(alike.data_dir("4") / "log.db")) as log:
        hard = log.hard_state()
    assert hard is not None
    alike.change("member_add", "4")
    certs = alike.directory / "certs"
    files = {"cert": certs / "4.cert", "key": certs / "4.key", "cacert": certs / "trust"}
    with Client(
        alike.endpoints(*INITIAL_MEMBERS), role="node", timeout=alike.wait_timeout_s, **files
    ) as kv:
        kv.execute("join", name="4", disk=hard.disk_id, level=CURRENT_RELEASE.level)
    alike.change("member_remove", "4")
    alike.change("member_add", "4")
    alike.start("4")
    alike.wait_voting("4")


def test_founders_that_were_all_removed_never_found_again(alike: Alike) -> None:
    """With empty directories, the three would be unanimous."""
    alike.start("4")
    alike.change("member_add", "4")
    alike.wait_voting("4")
    alike.change("leader_transfer", "4")
    for name in INITIAL_MEMBERS:
        alike.change("member_remove", name)
        assert alike.wait(name) == ExitCode.REMOVED
    alike.start(*INITIAL_MEMBERS)
    for name in INITIAL_MEMBERS:
        alike.wait_unready(name, "waits to join")


@pytest.mark.parametrize("is_disowned", [False, True])
def test_a_node_that_must_join_and_knows_nobody_ends_and_makes_no_disk(
    tmp_path: Path, is_disowned: bool
) -> None:
    """With a disk id, it would be a second cluster, or would wait for ever under any options."""

    class Alone(Alike):
        def flags(self, name: str, **_changes: str) -> list[str]:
            state = "new" if is_disowned else "existing"
            return [*super().flags(name), "--initial-cluster=1", f"--initial-cluster-state={state}"]

    with Alone(tmp_path) as alone:
        if is_disowned:
            archive.mark_evicted(alone.data_dir("1"), 7)
        alone.start("1")
        wait_until(
            lambda: "listening" in (s := alone.read_log("1")) or "dkv: " in s, "it has decided"
        )
        assert "--initial-cluster" in alone.read_log("1")
        assert alone.wait("1") == ExitCode.MISCONFIGURED
        assert not (alone.data_dir("1") / "watermark").exists()


def test_a_wiped_founder_of_a_restored_cluster_joins_that_one(tmp_path: Path) -> None:
    """Its options alone give another cluster id, so its peers can only call it a misfit."""
    with Cluster(tmp_path / "old", size=1) as old:
        old.start()
        with old.client() as kv:
            kv.put("k", "v")
        assert Ctl(old, tmp_path).run("snapshot", "save", "a.dkv")[0] == 0
    with Cluster(tmp_path / "new") as new:
        restore_all(new, tmp_path / "a.dkv")
        new.start()
        new.wait_serving()
        new.kill("n3")
        shutil.rmtree(new.data_dir("n3"))
        new.stop("n2")  # no quorum
        new.start("n3")
        wait_until(lambda: "waits to join" in new.read_log("n3"), "n3 has found its cluster")
        new.start("n2")
        new.wait_serving("n1", "n2")
        Operator(new).execute("member_replace", name="n3")
        with new.client("n3") as kv:
            assert kv.get("k") is not None

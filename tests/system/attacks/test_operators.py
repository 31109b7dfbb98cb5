"""Impatient operators, who repeat a command, type it too early, or put it into a loop."""

import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.membership.test_member_commands import AdminShell


def lose_disk(cluster: Cluster, name: str) -> None:
    """The node's machine dies, and its disk with it."""
    cluster.kill(name)
    shutil.rmtree(cluster.data_dir(name))


def follower(cluster: Cluster) -> str:
    leader = cluster.leader()
    return next(n for n in cluster.names if n != leader)


def test_the_command_that_replaces_a_lost_disk_works_at_any_time_and_repeatedly(
    cluster: Cluster,
) -> None:
    admin = AdminShell(cluster)
    name = follower(cluster)
    replace = ("member", "replace", name)
    lose_disk(cluster, name)
    first = subprocess.Popen(admin.command(*replace), stderr=subprocess.PIPE, text=True)
    assert first.stderr is not None
    assert "start it with an empty" in first.stderr.readline()
    first.send_signal(signal.SIGINT)
    first.communicate()
    assert admin.type(*replace, "--wait", "0")[0] == Exit.DONE

    cluster.prepare_join(name)
    cluster.start(name)
    code, _out, said = admin.type(*replace)
    assert (code, admin.roles()[name]) == (Exit.DONE, "voter"), said

    for down in (False, True):  # done before: nothing is given up, even if the node is down
        if down:
            cluster.kill(name)
        code, _out, said = admin.type(*replace, "--wait", "0")
        assert code == Exit.DONE, said
    cluster.start(name)
    wait_until(lambda: admin.type("health")[0] == Exit.DONE, "all members are well")
    assert set(admin.roles().values()) == {"leader", "voter"}
    assert len(admin.roles()) == 3


@pytest.mark.long  # megabytes are copied
def test_health_reports_a_problem_until_the_new_disk_votes(tmp_path: Path) -> None:
    """A loop may replace disk after disk, and go on when `health` ends with 0."""
    with Cluster(tmp_path, options=["--log-keep-entries=16"]) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv, kv.pipeline() as many:
            for key in range(20_000):
                many.put(b"%05d" % key, bytes(1_000))
        admin = AdminShell(cluster)
        name = follower(cluster)
        lose_disk(cluster, name)
        wait_until(lambda: admin.type("health")[0] == Exit.UNHEALTHY, "it is missed")
        assert admin.type("member", "replace", name, name, "--wait", "0")[0] == Exit.DONE
        cluster.prepare_join(name)
        cluster.start(name)
        code = Exit.UNHEALTHY
        while code != Exit.DONE:
            code, found, said = admin.type("health")
        assert found["voters"] == 3, said


def test_every_membership_change_can_be_repeated(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    assert admin.with_newcomer("n4", "member", "add", "n4")[0] == Exit.DONE
    gone = follower(cluster)
    for words in (
        ("member", "add", "n4"),
        ("member", "promote", "n4"),
        ("member", "replace", gone, "n4"),
        ("member", "replace", gone, "n4"),
        ("member", "remove", gone),
        ("leader", "transfer", "n4"),
        ("leader", "transfer", "n4"),
    ):
        code, _out, said = admin.type(*words)
        assert code == Exit.DONE, (words, said)
        if gone in words and gone in cluster.processes:
            # Until it ends it takes requests, and no leader answers them.
            assert cluster.wait(gone) == ExitCode.REMOVED
    assert len(admin.roles()) == 3

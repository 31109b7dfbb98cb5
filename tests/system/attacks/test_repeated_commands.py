"""Membership commands are safe to repeat, to interrupt and to run from a script."""

import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv_cli.exit_codes import Exit
from dkv_services.formatting.json_values import JsonObject
from tests.support.processes.admin_shell import AdminShell
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def lose_disk(cluster: Cluster, name: str) -> None:
    """Kill the node and delete its data directory."""
    cluster.kill(name)
    shutil.rmtree(cluster.data_dir(name))


def test_member_replace_can_be_interrupted_and_repeated(
    cluster: Cluster,
) -> None:
    admin = AdminShell(cluster)
    name = cluster.follower()
    # With a single name, the command lets that member rejoin with an empty data directory.
    replace_args = ("member", "replace", name)
    lose_disk(cluster, name)
    first_attempt = subprocess.Popen(
        admin.command(*replace_args), stderr=subprocess.PIPE, text=True
    )
    assert first_attempt.stderr is not None
    assert f"--name {name}" in first_attempt.stderr.readline()
    first_attempt.send_signal(signal.SIGINT)
    first_attempt.communicate()
    assert admin.run(*replace_args, "--wait", "0").code == Exit.OK

    cluster.prepare_join(name)
    cluster.start(name)
    code, _, stderr = admin.run(*replace_args)
    assert (code, admin.roles()[name]) == (Exit.OK, "voter"), stderr

    # Repeating the completed command must not evict the new node, even while that node is down.
    for is_down in (False, True):
        if is_down:
            cluster.kill(name)
        code, _, stderr = admin.run(*replace_args, "--wait", "0")
        assert code == Exit.OK, stderr
    cluster.start(name)
    wait_until(lambda: admin.run("health").code == Exit.OK, "all members are healthy")
    assert set(admin.roles().values()) == {"leader", "voter"}
    assert len(admin.roles()) == 3


@pytest.mark.nightly  # It transfers a 20 MB snapshot.
def test_health_fails_until_replacement_is_voter(tmp_path: Path) -> None:
    """A script that replaces one node after another relies on `health` to know when to continue."""
    with Cluster(tmp_path, options=["--log-keep-entries=16"]) as cluster:
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv, kv.pipeline() as pipeline:
            for key in range(20_000):
                pipeline.put(b"%05d" % key, bytes(1_000))
        admin = AdminShell(cluster)
        name = cluster.follower()
        lose_disk(cluster, name)
        wait_until(
            lambda: admin.run("health").code == Exit.UNHEALTHY, "health reports the lost node"
        )
        assert admin.run("member", "replace", name, name, "--wait", "0").code == Exit.OK
        cluster.prepare_join(name)
        cluster.start(name)

        def read_report_if_healthy() -> JsonObject | None:
            result = admin.run("health")
            return result.json if result.code == Exit.OK else None

        report = wait_until(read_report_if_healthy, "health succeeds", timeout_s=120)
        assert report["voters"] == 3, report


def test_membership_commands_are_idempotent(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    assert admin.run_and_start_node("n4", "member", "add", "n4").code == Exit.OK
    removed_node = cluster.follower()
    for args in (
        ("member", "add", "n4"),
        ("member", "promote", "n4"),
        ("member", "replace", removed_node, "n4"),
        ("member", "replace", removed_node, "n4"),
        ("member", "remove", removed_node),
        ("leader", "transfer", "n4"),
        ("leader", "transfer", "n4"),
    ):
        code, _, stderr = admin.run(*args)
        assert code == Exit.OK, (args, stderr)
        if removed_node in args and removed_node in cluster.processes:
            # Until the removed node exits, it accepts requests that no leader will handle.
            assert cluster.wait(removed_node) == ExitCode.REMOVED
    assert len(admin.roles()) == 3

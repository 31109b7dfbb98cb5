"""`dkvctl member`, `leader` and `health` with real nodes: correct and mistyped commands."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import ExitCode
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.processes.admin_shell import COMMAND_TIMEOUT_S, AdminShell
from tests.support.processes.cluster import Cluster, StartCluster
from tests.support.waiting import wait_until

# Larger than the default limit on a client frame.


@pytest.mark.parametrize("secure", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_member_add_and_interrupted_replace_complete(
    start_cluster: StartCluster, secure: bool
) -> None:
    cluster = start_cluster(secure=secure)
    admin = AdminShell(cluster)
    code, _, stderr = admin.run_and_start_node("n4", "member", "add", "n4")
    assert (code, admin.roles()["n4"]) == (Exit.OK, "voter"), stderr
    assert "--name n4" in stderr
    assert "n4 is a voter" in stderr
    assert "n4 joined the cluster" in cluster.log_messages("n4", "joining", "info")[0]

    code, _, stderr = admin.run("member", "replace", "n4", "n5", "--wait", "0.5s")
    assert (code, admin.roles()["n5"]) == (Exit.FAILED, "invited"), stderr
    assert admin.run("health").code == Exit.UNHEALTHY
    code, _, stderr = admin.run_and_start_node("n5", "member", "replace", "n4", "n5")
    assert code == Exit.OK, stderr
    assert cluster.wait("n4") == ExitCode.REMOVED
    assert sorted(admin.roles()) == ["n1", "n2", "n3", "n5"]
    code, report, stderr = admin.run("health")
    assert (code, report["voters"], report["fault_tolerance"], report["problems"]) == (
        0,
        4,
        1,
        [],
    ), stderr


@pytest.mark.nightly
def test_node_killed_while_joining_resumes_with_same_options(
    cluster: Cluster,
) -> None:
    """The node is killed at three stages of joining, and finally loses its local settings file."""
    admin = AdminShell(cluster)
    assert admin.run("member", "add", "n4", "--wait", "0").code == Exit.OK
    cluster.prepare_join("n4")
    directory = cluster.data_dir("n4")
    for has_reached_stage in (
        lambda: (directory / "log.db").exists(),
        lambda: cluster.log_messages("n4", "joining", "info"),
        lambda: cluster.log_messages("n4", "ready"),
    ):
        cluster.start("n4")
        wait_until(
            has_reached_stage,
            "n4 reaches the next stage",
            timeout_s=COMMAND_TIMEOUT_S,
            interval_s=0.001,
        )
        cluster.kill("n4")
    (directory / "local_settings.db").unlink()
    cluster.serve("n4")
    wait_until(lambda: admin.roles()["n4"] == "voter", "n4 is a voter", timeout_s=COMMAND_TIMEOUT_S)
    assert sorted(admin.roles()) == ["n1", "n2", "n3", "n4"]


def test_dry_run_shows_steps_and_changes_nothing(shared_cluster: Cluster) -> None:
    admin = AdminShell(shared_cluster)
    code, steps, _ = admin.run("member", "replace", "n3", "n4", "--dry-run")
    quorum_sizes = [(step["voters"], step["quorum"], step["fault_tolerance"]) for step in steps]
    assert (code, quorum_sizes) == (Exit.OK, [(3, 2, 1), (3, 2, 1), (4, 3, 1), (3, 2, 1)])
    for args in (
        "member remove n9",
        "member promote n9",
        "member add n1 --learner",
        "member update n9 --peer-address h:1",
    ):
        code, _, stderr = admin.run(*args.split(), "--dry-run")
        assert code == Exit.FAILED, (args, stderr)
        assert args.split()[2] in stderr.partition("the change would be rejected: ")[2]
    assert sorted(admin.roles().values()) == ["leader", "voter", "voter"]


def test_invalid_commands_fail_without_side_effects(shared_cluster: Cluster) -> None:
    admin = AdminShell(shared_cluster)
    pids = {name: process.pid for name, process in shared_cluster.processes.items()}
    for args, expected in (
        ("member add n4 nonsense", Exit.USAGE),
        ("member add n4 10.0.0.4:2380 --client-address ::1:5", Exit.USAGE),
        ("member update n2 --peer-address 10.0.0.2:99999", Exit.USAGE),
        ("member update n2", Exit.USAGE),
        ("member replace n2 n4 --wait 0", Exit.USAGE),
        ("member replace n9 n9", Exit.NOT_FOUND),
        ("member replace n9 n4", Exit.NOT_FOUND),
        ("member remove n9", Exit.NOT_FOUND),
        ("member promote n9", Exit.NOT_FOUND),
        ("member add n1 --learner", Exit.FAILED),
        ("leader transfer n9", Exit.NOT_FOUND),
        ("health --live --ready", Exit.USAGE),
    ):
        code, _, stderr = admin.run(*args.split())
        assert code == expected, (args, stderr)
    shared_cluster.wait_serving()
    assert {n: p.pid for n, p in shared_cluster.processes.items() if p.poll() is None} == pids
    assert sorted(admin.roles()) == ["n1", "n2", "n3"]


def test_dead_member_fails_health_and_blocks_removal_of_another(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    leader = cluster.leader()
    dead_node, live_follower = (n for n in cluster.names if n != leader)
    assert admin.run("health").code == Exit.OK
    # --may-stop checks whether the cluster would keep its quorum without this member.
    assert admin.run("health", "--may-stop", live_follower).code == Exit.OK
    assert admin.run("health", "--may-stop", "n9").code == Exit.NOT_FOUND
    cluster.kill(dead_node)
    assert admin.run("health", "--may-stop", live_follower).code == Exit.UNHEALTHY
    code, report, stderr = admin.run("health")
    assert (code, report["healthy"], report["fault_tolerance"]) == (Exit.UNHEALTHY, 2, 0)
    assert dead_node in stderr
    for args in (("--dry-run",), ()):
        code, _, stderr = admin.run("member", "remove", live_follower, *args)
        assert code == Exit.FAILED, stderr
    assert admin.run("health", "--ready").code == Exit.OK
    cluster.kill(live_follower)
    assert admin.run("health", "--live").code == Exit.OK
    assert admin.run("health", "--ready", "--timeout=0.5s").code == Exit.UNHEALTHY
    assert admin.run("health", "--timeout=0.5s").code == Exit.UNHEALTHY


# --pin restricts the client to the given endpoints.
@pytest.mark.parametrize(
    "pin", [(), pytest.param(("--pin",), marks=pytest.mark.nightly)], ids=["all", "pinned"]
)
def test_health_detects_member_that_just_died(cluster: Cluster, pin: tuple[str, ...]) -> None:
    """The command runs in-process, so that it starts before the leader notices the failure."""
    leader = cluster.leader()
    cert_options = [f"--{name}={path}" for name, path in cluster.client_options().items()]
    args = [f"--endpoint={cluster.endpoints(leader)[0]}", *cert_options, *pin, "health", "-ojson"]
    assert json.loads(CliRunner().invoke(cli, args).stdout)["healthy"] == 3
    cluster.kill(next(n for n in cluster.names if n != leader))
    result = CliRunner().invoke(cli, args)
    report = json.loads(result.stdout)
    assert (report["voters"], report["healthy"], report["fault_tolerance"]) == (3, 2, 0)
    assert result.exit_code != Exit.OK


@pytest.mark.nightly
def test_status_lag_excludes_time_spent_waiting_for_dead_endpoint(
    cluster: Cluster,
) -> None:
    """Writes made while `status` waits for a dead endpoint must not show up as lag.

    The third node is not among the endpoints, so `status` only queries it after that wait. The puts
    stop during the wait, so responses from after the wait must have nearly equal indexes.
    """
    leader = cluster.leader()
    dead_node = next(n for n in cluster.names if n != leader)
    cluster.kill(dead_node)
    cert_options = [f"--{name}={path}" for name, path in cluster.client_options().items()]
    endpoints = ",".join(cluster.endpoints(leader, dead_node))
    arguments = [f"--endpoint={endpoints}", *cert_options, "--timeout=5s", "status", "-o", "json"]
    with ThreadPoolExecutor() as pool, cluster.client(leader) as kv:
        end_s = time.monotonic() + 3
        status = pool.submit(CliRunner().invoke, cli, arguments)
        while time.monotonic() < end_s:
            kv.put("k", "v")
    lags = {row["node"]: row["lag"] for row in json.loads(status.result().stdout)}
    assert lags.pop(dead_node) is None
    assert lags[leader] < 10


@pytest.mark.nightly
def test_health_counts_member_that_only_the_leader_can_reach(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    unreachable_node = cluster.follower()
    assert (
        admin.run("member", "update", unreachable_node, "--client-address=127.0.0.1:1").code
        == Exit.OK
    )
    code, report, stderr = admin.run("health")
    assert (code, report["healthy"]) == (Exit.OK, 3), stderr


def test_leadership_is_shown_and_transferred(cluster: Cluster) -> None:
    admin = AdminShell(cluster)
    leader = admin.run("leader", "show").json["leader"]
    transferee = next(n for n in cluster.names if n != leader)
    code, report, stderr = admin.run("leader", "transfer", transferee)
    assert (code, report["leader"]) == (Exit.OK, transferee), stderr
    assert admin.run("leader", "show").json["leader"] == transferee


def test_member_set_works_as_used_by_helm_hooks(tmp_path: Path) -> None:
    """The first command starts before any node runs, and the last command removes the leader."""
    with Cluster(tmp_path) as cluster:
        global_options = [
            f"--endpoint={','.join(cluster.endpoints())}",
            f"--certs={tmp_path / 'certs'}",
        ]
        all_nodes = [*cluster.names, "n4", "n5"]
        with ThreadPoolExecutor() as pool:
            args = [
                *global_options,
                "member",
                "set",
                *all_nodes,
                "--no-wait",
                f"--wait={COMMAND_TIMEOUT_S}s",
            ]
            early_command = pool.submit(CliRunner().invoke, cli, args)
            cluster.start()
        assert early_command.result().exit_code == Exit.OK, early_command.result().output
        for name in ("n4", "n5"):
            cluster.prepare_join(name)
            cluster.start(name)
        admin = AdminShell(cluster)
        code, _, stderr = admin.run("member", "set", *all_nodes)
        assert code == Exit.OK, stderr
        roles = admin.roles()
        assert sorted(roles.values()) == ["leader", *4 * ["voter"]]

        remaining_nodes = [name for name in all_nodes if roles[name] == "voter"][1:]
        code, steps, stderr = admin.run("member", "set", *remaining_nodes, "--dry-run")
        assert (code, [step["voters"] for step in steps]) == (Exit.OK, [5, 4, 3]), stderr
        unconfirmed_result = CliRunner().invoke(
            cli, [*global_options, "member", "set", *remaining_nodes]
        )
        assert (unconfirmed_result.exit_code, sorted(admin.roles())) == (Exit.USAGE, all_nodes)
        for _ in range(2):
            code, _, stderr = admin.run("member", "set", *remaining_nodes, "--no-wait", "--yes")
            assert (code, sorted(admin.roles())) == (Exit.OK, remaining_nodes), stderr


@pytest.mark.nightly
def test_member_set_does_not_trust_stale_member_list(cluster: Cluster) -> None:
    """Once the command succeeds, Helm deletes the pods that are not in the list."""
    admin = AdminShell(cluster)
    cluster.kill("n3")
    assert admin.run("member", "set", "n1", "n2", "n3", "n4", "--no-wait").code == Exit.OK
    cluster.stop("n1", "n2")
    cluster.start("n3")
    assert admin.run("health", "--live").code == Exit.OK
    args = ["member", "set", "n1", "n2", "n3", "--no-wait", "--yes", "--wait=1s", "--timeout=1s"]
    code, _, stderr = admin.run(*args)
    assert code == Exit.UNAVAILABLE, stderr

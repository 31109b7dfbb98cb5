"""`make compose-up`, with a shell script in place of Docker."""

import os
import re
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.external.docker import COMPOSE_DIRECTORY

LINK = "http://localhost:9000/?secret=abc"
# Fails the first command that contains the word in FAIL_ONCE.
FAKE_DOCKER = f"""#!/bin/sh
case " $* " in *" $FAIL_ONCE "*)
    if mkdir "$0.failed" 2>/dev/null; then echo "the cause" >&2; exit 8; fi
esac
if [ "$2" = exec ]; then echo "a warning" >&2; echo "{LINK}"; fi
if [ "$1" = ps ]; then echo "$STARTED_WITH"; fi
"""


def _compose_up(
    directory: Path, fail_once: str, wait_s: int, *options: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    docker = directory / "docker"
    docker.write_text(FAKE_DOCKER)
    docker.chmod(0o755)
    return subprocess.run(
        ["make", *options, "compose-up", f"WAIT_SECONDS={wait_s}"],
        cwd=COMPOSE_DIRECTORY.parent,
        env={
            "PATH": f"{directory}:{os.environ['PATH']}",
            "FAIL_ONCE": fail_once,
            "DKV_BACKUP_URL": "./backups",
            "COMPOSE_FILE": "compose.yaml",
            **variables,
        },
        capture_output=True,
        text=True,
    )


@pytest.mark.ci
def test_waits_until_healthy_and_prints_link_and_command(tmp_path: Path) -> None:
    result = _compose_up(tmp_path, "health", 3_600)
    assert (result.returncode, result.stderr) == (0, "")
    assert f"Dashboard: {LINK}\n" in result.stdout
    assert "docker compose run --rm ctl put greeting hello" in result.stdout


@pytest.mark.parametrize(
    ("fail_once", "message"),
    [
        ("up", "the cause"),
        ("health", "the cause\n\nError: the cluster did not become healthy within 0s"),
        ("dkv-node", "the cause\n\nError: n1 did not become ready within 0s"),
        ("dashboard", "the cause\n\nError: the dashboard did not start within 0s"),
        ("backup", "Error: the cluster is running, but has no backup yet"),
    ],
)
def test_failure_is_reported_with_its_cause(tmp_path: Path, fail_once: str, message: str) -> None:
    result = _compose_up(tmp_path, fail_once, 0)
    assert result.returncode != 0
    assert message in result.stderr
    assert "is healthy" not in result.stdout


@pytest.mark.ci
@pytest.mark.parametrize(
    ("started_with", "unlisted"),
    [
        ("compose.yaml,five.yaml", None),
        ("/other/checkout/compose.yaml,/other/checkout/five.yaml\n/here/compose.yaml", None),
        ("compose.yaml\n/here/compose.yaml,/here/etcd.yaml,/here/five.yaml", "etcd.yaml"),
        ("compose.yaml,etcd.yaml,patroni.yaml", "etcd.yaml:patroni.yaml"),
    ],
)
def test_unlisted_overlay_is_refused(
    tmp_path: Path, started_with: str, unlisted: str | None
) -> None:
    files = "compose.yaml:./five.yaml"
    result = _compose_up(tmp_path, "nothing", 0, STARTED_WITH=started_with, COMPOSE_FILE=files)
    if unlisted:
        assert result.returncode != 0
        assert f"started with {unlisted}, which COMPOSE_FILE does not list" in result.stderr
    else:
        assert result.returncode == 0, result.stderr


@pytest.mark.ci
def test_only_the_monitoring_files_of_a_private_checkout_become_readable(tmp_path: Path) -> None:
    compose = tmp_path / "compose"
    shutil.copytree(COMPOSE_DIRECTORY, compose, ignore=shutil.ignore_patterns("backups"))
    shutil.copy(COMPOSE_DIRECTORY.parent / "Makefile", tmp_path)
    mounts = re.findall(r"- \./(.+?):", (compose / "monitoring.yaml").read_text())
    mounted = {path for name in mounts for path in (compose / name, *compose.glob(f"{name}/**/*"))}
    (compose / "grafana/provisioning/datasources/secret.yaml").touch()
    subprocess.run(["chmod", "-R", "go=", compose], check=True)

    files = "compose.yaml:monitoring.yaml"
    result = _compose_up(tmp_path, "nothing", 0, f"--directory={tmp_path}", COMPOSE_FILE=files)
    assert result.returncode == 0, result.stderr
    assert {path for path in compose.rglob("*") if path.stat().st_mode & stat.S_IROTH} == mounted
    printed = re.findall(r"Made (\S+) readable", result.stdout)
    assert {tmp_path / name for name in printed} == mounted

    (compose / "prometheus.yml").chmod(0o640)
    result = _compose_up(tmp_path, "nothing", 0, f"--directory={tmp_path}", COMPOSE_FILE=files)
    assert re.findall(r"Made (\S+) readable", result.stdout) == ["compose/prometheus.yml"]

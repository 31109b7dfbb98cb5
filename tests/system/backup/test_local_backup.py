"""`dkv local --backup` and `dkv local --restore`."""

import json
import os
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv_services.backup.encryption import AgeIdentity
from tests.support.processes.local import Local
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Local]:
    cluster = Local(tmp_path)
    yield cluster
    if cluster.process is not None:
        cluster.stop()


def put(local: Local, value: str) -> int:
    return int(json.loads(local.ctl("put", "k", value, "-o", "json").stdout)["mod_revision"])


@pytest.mark.nightly
def test_back_up_and_restore(local: Local, tmp_path: Path) -> None:
    def count(pattern: str) -> int:
        return len(list(tmp_path.glob(f"repository/*/0{pattern}.age")))

    pytest.importorskip("pyrage")
    identity = AgeIdentity.generate()
    identity.save(tmp_path / "key")
    backup = ("--backup=repository", f"--recipient={identity.recipient}")
    local.start(*backup)
    wait_until(lambda: count("*-snapshot-*"), "a base snapshot")
    [pid] = re.findall(r"backup agent \(pid (\d+)", local.output)
    os.kill(int(pid), signal.SIGKILL)
    good_revision = put(local, "good")
    wait_until(lambda: count("*-changes-*"), "a segment from the restarted agent")
    bad_revision = put(local, "bad")
    assert local.stop() == 0
    assert count(f"*{bad_revision}-changes-*")

    restore = ("--restore=repository", "--identity=key", f"--to-revision={good_revision}")
    with (tmp_path / "refused").open("wb") as output:
        assert local.launch(output, *restore).wait(WAIT_TIMEOUT_S) == ExitCode.MISCONFIGURED
    assert ".dkv" in (tmp_path / "refused").read_text()

    shutil.rmtree(tmp_path / ".dkv")
    local.start(*restore, *backup)
    assert local.ctl("get", "k").stdout.strip() == "good"
    assert put(local, "new") > bad_revision
    assert local.ctl("get", "k", f"--revision={bad_revision}").stderr.count("restore")
    wait_until(lambda: count("*-snapshot-*") == 2, "a base snapshot of the new timeline")

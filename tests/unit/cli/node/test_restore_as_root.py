"""Root runs `dkv restore` and `dkv recover` for a node that has a user of its own.

The commands run in other processes, because a change of user applies to all threads.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.encryption import AgeIdentity
from tests.support.backup.sample_backup import BACKUP
from tests.support.backup.scripted_history import ScriptedHistory
from tests.support.backup.survivors import LONG_LOG, SHORT_LOG, create_directory
from tests.support.host.platforms import linux_only
from tests.support.host.privileges import WITHOUT_CAPABILITIES, privileges
from tests.support.host.scratch import scratch_directory
from tests.support.project.markdown import ROOT

pytest.importorskip("pyrage", reason="pyrage is not installed")
pytestmark = [pytest.mark.ci, linux_only("setpriv")]

USER = 54321
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")
DKV = (sys.executable, "-m", "dkv_cli.node.main")
DKVCTL = (sys.executable, "-m", "dkv_cli.ctl.main")
CLUSTER = ("--name=n1", "--initial-cluster=n1=a,n2=b", "--insecure")
RESTORE = (*DKV, "restore", *CLUSTER, "--data-dir=lib/n1")
RECOVER = (*DKV, "recover", *CLUSTER, "--new-data-dir=lib/n1")


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def give_to_user(path: str) -> None:
    subprocess.run(["chown", "-R", f"{USER}:{USER}", path], check=True)


@pytest.fixture(autouse=True)
def _host(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Enter a directory that has root's private `home`, and `lib`, which belongs to the user."""
    with privileges(), scratch_directory() as directory:
        directory.chmod(0o755)
        # A test gives this directory away, and one of a stranger in /dev/shm would be refused.
        (directory / "host").mkdir(mode=0o755)
        monkeypatch.chdir(directory / "host")
        if run(*AS_USER, sys.executable, "-c", "import dkv_cli").returncode:
            pytest.skip("needs root, and a checkout and a Python that other users can read")
        Path("home").mkdir(mode=0o700)
        Path("lib").mkdir(mode=0o700)
        give_to_user("lib")
        identity = AgeIdentity.generate()
        identity.save(Path("home/key"))
        store = DirectoryStore(Path("home/repository"))
        history = ScriptedHistory(store, recipients=(identity.recipient,))
        history.append_segment()
        os.link(f"home/repository/{history.first_base.name}", "home/backup.dkv.age")
        Path("home/backup.dkv").write_bytes(BACKUP)
        create_directory(Path("home/survivor"), LONG_LOG)
        yield


def assert_user_can_start_node(result: subprocess.CompletedProcess[str]) -> None:
    assert result.returncode == 0, result.stdout
    statuses = [path.stat() for path in Path("lib").rglob("*")]
    assert {(status.st_uid, status.st_gid) for status in statuses} == {(USER, USER)}
    assert "Data directory OK" in run(*AS_USER, *DKV, "inspect", "lib/n1").stdout


@pytest.mark.parametrize(
    "arguments",
    [
        "home/repository --identity=home/key",
        "home/backup.dkv.age --identity=home/key",
    ],
)
def test_restore_reads_as_root_and_writes_as_the_user(arguments: str) -> None:
    assert_user_can_start_node(run(*RESTORE, *arguments.split()))


@pytest.mark.parametrize("options", [(), ("--save=home/saved.dkv",)])
def test_recover_reads_survivors_of_both_owners(options: tuple[str, ...]) -> None:
    create_directory(Path("lib/old"), SHORT_LOG)
    give_to_user("lib")
    give_to_user("home/survivor")  # As `rsync -a` leaves it. The user still cannot reach it.
    result = run(*RECOVER, "lib/old", "home/survivor", *options)
    assert "Most up-to-date directory: home/survivor" in result.stdout
    assert_user_can_start_node(result)


def test_failed_restore_leaves_a_mark_that_the_user_owns() -> None:
    assert "does not exist" in run(*RESTORE, "home/missing").stdout
    assert Path("lib/n1/unfinished").stat().st_uid == USER


@pytest.mark.parametrize(
    ("link", "target", "error"),
    [("n1", "home", "cannot write to lib/n1"), ("n1/lock", "home/backup.dkv", "Permission denied")],
)
def test_link_cannot_make_root_write(link: str, target: str, error: str) -> None:
    Path("lib", link).parent.mkdir(exist_ok=True)
    give_to_user("lib")
    Path("lib", link).symlink_to(Path(target).absolute())
    files = set(Path("home").iterdir())
    assert error in run(*RESTORE, "home/backup.dkv").stdout
    assert set(Path("home").iterdir()) == files
    assert Path("home/backup.dkv").read_bytes() == BACKUP


@pytest.mark.parametrize(
    ("command", "target"),
    [(RESTORE, "backup.dkv"), (RESTORE, "repository"), (RECOVER, "survivor")],
    ids=["snapshot", "repository", "survivor"],
)
def test_link_cannot_make_root_read(command: tuple[str, ...], target: str) -> None:
    Path("lib/link").symlink_to(Path("home", target).absolute())
    options = ["--identity=home/key"] if command is RESTORE else []
    assert "Permission denied" in run(*command, "lib/link", *options).stdout
    assert not Path("lib/n1/log.db").exists()


def test_link_in_a_copied_survivor_cannot_make_root_read() -> None:
    Path("home/survivor/state.9.db").symlink_to(Path("home/key").absolute())
    give_to_user("home/survivor")
    assert "Permission denied" in run(*RECOVER, "home/survivor").stdout


def test_link_behind_a_link_of_root_cannot_make_root_write() -> None:
    Path("data").symlink_to("lib/n1")
    Path("lib/n1").symlink_to("../home")
    result = run(*DKV, "restore", *CLUSTER, "--data-dir=data", "home/backup.dkv")
    assert not Path("home/lock").exists()
    assert "cannot write to data" in result.stdout


def test_link_cannot_make_root_read_the_trust_file() -> None:
    Path("lib/trust").symlink_to("../home/key")
    options = ("--name=n1", "--initial-cluster=n1=a", "--certs=lib", "--new-data-dir=lib/n1")
    assert "Permission denied" in run(*DKV, "recover", "home/survivor", *options).stdout


def test_root_follows_no_link_among_a_survivors_files() -> None:
    """Whose link it is cannot be checked, because the user may replace it before it is opened."""
    Path("home/survivor/state.9.db").symlink_to(Path("home/key").absolute())
    assert "root does not follow links" in run(*RECOVER, "home/survivor").stdout


def test_rerun_deletes_the_copies_of_a_killed_recovery() -> None:
    Path("lib/n1/dkv-recover-killed.partial").mkdir(parents=True)
    give_to_user("lib")
    assert_user_can_start_node(run(*RECOVER, "home/survivor"))
    assert not list(Path("lib/n1").glob("dkv-recover-*"))


def test_recover_keeps_survivors_inside_the_new_directory() -> None:
    named = Path("lib/n1/dkv-recover-killed.partial/copy")
    unnamed = Path("lib/n1/dkv-recover-n2")
    named.parent.mkdir(parents=True)
    create_directory(named, LONG_LOG)
    create_directory(unnamed, SHORT_LOG)
    give_to_user("lib")
    assert_user_can_start_node(run(*RECOVER, str(named)))
    assert (named / "log.db").exists()
    assert (unnamed / "log.db").exists()


def test_pipe_of_the_user_does_not_receive_the_data() -> None:
    os.mkfifo("lib/saved.dkv")
    give_to_user("lib")
    with open(os.open("lib/saved.dkv", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        result = run(*DKV, "recover", "home/survivor", "--save=lib/saved.dkv")
        assert not reader.read()
    assert "already exists" in result.stdout


def test_link_in_a_copied_ca_cannot_make_root_read() -> None:
    assert run(*DKVCTL, "certs", "cluster", "n1", "--dir=home/certs").returncode == 0
    Path("home/certs/revoked").symlink_to("../key")
    give_to_user("home/certs")
    options = ("--name=n1", "--initial-cluster=n1=a", "--certs=home/certs", "--data-dir=lib/n1")
    result = run(*DKV, "restore", "home/backup.dkv", *options, "--reset-access", "--yes")
    assert "Permission denied" in result.stdout


def test_code_that_the_user_cannot_read_is_reported_first() -> None:
    Path("home/services").symlink_to(ROOT / "services")
    private_code = ("env", f"PYTHONPATH={Path('home/services').absolute()}")
    result = run(*private_code, *RESTORE, "home/backup.dkv")
    assert f"as the user {USER}, who cannot read " in result.stdout
    assert not Path("lib/n1").exists()


def test_directory_that_the_user_cannot_reach_is_reported_first() -> None:
    Path("home/volume").mkdir()
    give_to_user("home/volume")
    result = run(*DKV, "restore", *CLUSTER, "--data-dir=home/volume/n1", "home/backup.dkv")
    assert f"as the user {USER}, who cannot write to home/volume" in result.stdout


def test_nearest_owner_gets_the_data() -> None:
    os.chown(".", USER + 1, USER + 1)  # Like a container's volume in someone's home directory.
    assert_user_can_start_node(run(*RESTORE, "home/backup.dkv"))


@pytest.mark.parametrize("plant", [("mkdir",), ("ln", "-s", "../lib")], ids=["directory", "link"])
@pytest.mark.parametrize(
    "command",
    [
        (*DKV, "restore", *CLUSTER, "home/backup.dkv", "--data-dir=tmp/n1"),
        (*DKV, "recover", *CLUSTER, "home/survivor", "--new-data-dir=tmp/n1"),
    ],
    ids=["restore", "recover"],
)
def test_stranger_who_takes_the_name_in_tmp_does_not_get_the_data(
    command: tuple[str, ...], plant: tuple[str, ...]
) -> None:
    Path("tmp").mkdir()
    Path("tmp").chmod(0o1777)
    assert run(*AS_USER, *plant, "tmp/n1").returncode == 0
    assert f"tmp/n1 belongs to the user {USER}" in run(*command).stdout
    assert not list(Path("tmp/n1").iterdir())


def test_owner_of_the_nodes_key_is_no_stranger_on_a_volume_that_everyone_can_write() -> None:
    assert run(*DKVCTL, "certs", "cluster", "n1").returncode == 0
    Path("volume/n1").mkdir(parents=True)
    Path("volume").chmod(0o1777)
    give_to_user("certs")
    give_to_user("volume/n1")
    options = ("--name=n1", "--initial-cluster=n1=a", "--certs=certs", "--data-dir=volume/n1")
    assert run(*DKV, "restore", "home/backup.dkv", *options).returncode == 0
    assert Path("volume/n1/log.db").stat().st_uid == USER


def test_init_container_restores_on_a_volume_and_can_run_again() -> None:
    Path("volume/n1").mkdir(parents=True)
    Path("volume").chmod(0o777)
    give_to_user("volume/n1")
    unattended = ("--if-empty", f"--until={datetime.now(UTC) + timedelta(hours=1):%FT%TZ}")
    options = ("--name=n1", "--initial-cluster=n1=a", "--insecure", "--data-dir=volume/n1")
    command = (*DKV, "restore", "home/backup.dkv", *options, *unattended)
    assert run(*command).returncode == 0
    Path("volume").chmod(0o1777)
    assert "Skipping restore" in run(*command).stdout


def test_user_needs_no_access_to_the_ca_or_the_backup_url() -> None:
    assert run(*DKVCTL, "certs", "cluster", "n1", "--dir=home/certs").returncode == 0
    options = ("--name=n1", "--initial-cluster=n1=a", "--certs=home/certs", "--data-dir=lib/n1")
    unattended = ("--if-empty", f"--until={datetime.now(UTC) + timedelta(hours=1):%FT%TZ}")
    Path("home/empty").mkdir()
    more = ("--reset-access", "--yes", "--backup-url=home/empty", "--probe=127.0.0.1:1")
    assert_user_can_start_node(
        run(*DKV, "restore", "home/backup.dkv", *options, *unattended, *more)
    )


def test_root_does_not_keep_the_data_of_a_node_whose_key_is_the_users() -> None:
    assert run(*DKVCTL, "certs", "cluster", "n1").returncode == 0
    give_to_user("certs")
    options = ("--name=n1", "--initial-cluster=n1=a", "--certs=certs", "--data-dir=new/n1")
    refusal = run(*DKV, "restore", "home/backup.dkv", *options)
    assert refusal.returncode == ExitCode.MISCONFIGURED
    assert not Path("new").exists()
    remedy = refusal.stdout.split("`")[1]
    assert run(*remedy.split()).returncode == 0
    assert run(*DKV, "restore", "home/backup.dkv", *options).returncode == 0
    assert Path("new/n1/log.db").stat().st_uid == USER


def test_root_that_cannot_change_its_user_writes_nothing() -> None:
    Path("lib").chmod(0o777)
    result = run(*WITHOUT_CAPABILITIES, *RESTORE, "home/backup.dkv")
    assert f"cannot switch to the user {USER}" in result.stdout
    assert not Path("lib/n1").exists()

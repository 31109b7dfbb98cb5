"""`dkv restore` from a continuous backup. Members with equal genesis entries form a cluster."""

from pathlib import Path
from typing import NoReturn

import pytest
from click.testing import CliRunner

from dkv.backup.directory_store import DirectoryStore
from dkv.backup.encryption import Identity
from dkv.backup.object_store import StorageDeniedError
from dkv.errors import Misconfigured
from dkv_cli.node.local import local
from dkv_cli.node.restore import restore
from tests.support.backup.scripted_history import ScriptedHistory
from tests.support.sample_backup import read_genesis_entry, until_option

pytest.importorskip("pyrage")

REPOSITORY = Path("repository")
UNATTENDED = ("--if-empty", until_option(1))
SALT = "--salt=" + "12" * 16


@pytest.fixture(autouse=True)
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedHistory:
    monkeypatch.chdir(tmp_path)
    identity = Identity.generate()
    identity.save(Path("key"))
    history = ScriptedHistory(DirectoryStore(REPOSITORY), recipients=(identity.recipient,))
    history.append_segment()
    return history


def run(name: str, *options: str, url: str = str(REPOSITORY)) -> str:
    arguments = [url, f"--name={name}", f"--data-dir={name}", "--initial-cluster=n1=a,n2=b"]
    arguments += ["--insecure", "--identity=key", *options]
    result = CliRunner().invoke(restore, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def next_options(output: str) -> list[str]:
    return output.rpartition(" with ")[2].split()


def assert_same_cluster() -> None:
    assert read_genesis_entry(Path("n1")) == read_genesis_entry(Path("n2"))


@pytest.mark.parametrize("options", [(SALT,), UNATTENDED], ids=["salt", "until"])
def test_members_agree_although_objects_arrive(
    history: ScriptedHistory, options: tuple[str, ...]
) -> None:
    output = run("n1", *options)
    assert f"point       1970-01-01T00:00:03.000Z, revision 3\ntimeline    {'aa' * 16}" in output
    history.upload_base()
    history.append_segment()
    ScriptedHistory(DirectoryStore(REPOSITORY), b"\xbb" * 16).append_segment(9)
    assert f"timeline {'bb' * 16} is newer" in run("n2", *options)
    assert_same_cluster()
    assert "already" in run("n1", *options)


def test_member_that_loses_the_race_follows_the_winner(
    history: ScriptedHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = DirectoryStore.create

    def overtake(store: DirectoryStore, name: str, data: bytes) -> bool:
        monkeypatch.setattr(DirectoryStore, "create", create)
        history.append_segment()
        run("n2", *UNATTENDED)
        return create(store, name, data)

    monkeypatch.setattr(DirectoryStore, "create", overtake)
    assert "revision 5" in run("n1", *UNATTENDED)
    assert_same_cluster()


def test_conflicting_options_are_rejected() -> None:
    options = next_options(run("n1", "--to-time=1970-01-01T00:00:02.500Z"))
    for conflict in ("--to-revision=3", "--timeline=bb"):
        with pytest.raises(Misconfigured, match=r"same point.*--to-revision 2"):
            run("n2", *options, conflict)
    run("n2", *options)
    assert_same_cluster()


def test_corrupt_plan_is_rejected() -> None:
    run("n1", SALT)
    [plan] = REPOSITORY.glob("restores/*")
    plan.write_text(plan.read_text().replace("aa" * 16, "..", 1))
    with pytest.raises(Misconfigured, match=f"{plan.name} is corrupt"):
        run("n2", SALT)


def test_read_only_repository(history: ScriptedHistory, monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(*_arguments: object) -> NoReturn:
        raise StorageDeniedError("access denied")

    monkeypatch.setattr(DirectoryStore, "create", deny)
    with pytest.raises(Misconfigured, match="needs write access"):
        run("n1", *UNATTENDED)
    output = run("n1")
    assert "warning: cannot record" in output
    history.append_segment()
    with pytest.raises(Misconfigured, match="that the first member printed"):
        run("n2", *next_options(output)[-2:])
    run("n2", *next_options(output))
    assert_same_cluster()


def test_failure_leaves_nothing_behind(history: ScriptedHistory) -> None:
    (REPOSITORY / history.append_segment().name).unlink()
    history.append_segment()
    files = set(Path().rglob("*"))
    with pytest.raises(Misconfigured, match=r"revisions 4 to 5 are missing .* --to-revision 3 "):
        run("n1")
    assert set(Path().rglob("*")) == files


def test_if_empty_skips_without_url_or_identity() -> None:
    run("n1")
    Path("key").unlink()
    assert "Skipping" in run("n1", *UNATTENDED, url="absent")


def test_base_is_an_ordinary_snapshot(history: ScriptedHistory) -> None:
    url = str(REPOSITORY / history.first_base.name)
    with pytest.raises(Misconfigured, match="is a single snapshot"):
        run("n1", "--to-revision=1", url=url)
    assert "1 key, revision 1" in run("n1", url=url)


@pytest.mark.parametrize("option", ["--to-revision=1", "--identity=key", "--no-encryption"])
def test_local_rejects_options_without_effect(option: str) -> None:
    assert "requires --" in CliRunner().invoke(local, [option]).output


def test_unattended_restore_does_not_follow_the_plan_for_another_target() -> None:
    run("n1", *UNATTENDED, "--to-revision=2")
    with pytest.raises(Misconfigured, match="started with other options"):
        run("n2", *UNATTENDED)


def test_unattended_members_need_an_absolute_time() -> None:
    with pytest.raises(Misconfigured, match="different time on each member"):
        run("n1", *UNATTENDED, "--to-time=10m")


def test_planted_unencrypted_objects_are_reported() -> None:
    assert "not encrypted" not in run("n1")
    forged = ScriptedHistory(DirectoryStore(REPOSITORY))
    forged.append_segment(5)
    assert run("n2").count("is not encrypted, although") == 1
    snapshot = str(REPOSITORY / forged.first_base.name)
    assert "is not encrypted, although" in run("n1", "--data-dir=other", url=snapshot)

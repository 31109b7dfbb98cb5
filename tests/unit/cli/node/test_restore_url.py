"""`dkv restore` from a continuous backup."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import Misconfigured
from dkv_cli.node.local import local
from dkv_cli.node.restore import restore
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.encryption import AgeIdentity
from tests.support.backup.sample_backup import until_option
from tests.support.backup.scripted_history import ScriptedHistory

pytest.importorskip("pyrage")

REPOSITORY = Path("repository")
UNATTENDED = ("--if-empty", until_option(1))


@pytest.fixture(autouse=True)
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedHistory:
    monkeypatch.chdir(tmp_path)
    identity = AgeIdentity.generate()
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


@pytest.mark.parametrize("options", [(), UNATTENDED], ids=["attended", "unattended"])
def test_drill_does_not_affect_a_later_restore(
    history: ScriptedHistory, options: tuple[str, ...]
) -> None:
    files = set(REPOSITORY.rglob("*"))
    output = run("n1", *options, "--data-dir=drill")
    assert f"point       1970-01-01T00:00:03.000Z, revision 3\ntimeline    {'aa' * 16}" in output
    assert set(REPOSITORY.rglob("*")) == files
    history.append_segment()
    assert "revision 5" in run("n1", *options)


def test_failure_leaves_only_the_mark(history: ScriptedHistory) -> None:
    (REPOSITORY / history.append_segment().name).unlink()
    history.append_segment()
    with pytest.raises(Misconfigured, match=r"revisions 4 to 5 are missing .* --to-revision 3 "):
        run("n1")
    assert {path.name for path in Path("n1").iterdir()} == {".gitignore", "lock", "unfinished"}


def test_if_empty_skips_without_url_or_identity() -> None:
    run("n1", *UNATTENDED)
    REPOSITORY.rename("elsewhere")
    Path("key").unlink()
    assert "Skipping" in run("n1", *UNATTENDED)


def test_base_is_an_ordinary_snapshot(history: ScriptedHistory) -> None:
    url = str(REPOSITORY / history.first_base.name)
    with pytest.raises(Misconfigured, match="is a single snapshot"):
        run("n1", "--to-revision=1", url=url)
    assert "1 key, revision 1" in run("n1", url=url)


@pytest.mark.parametrize("option", ["--to-revision=1", "--identity=key", "--no-encryption"])
def test_local_rejects_options_without_effect(option: str) -> None:
    assert "requires --" in CliRunner().invoke(local, [option]).output


@pytest.mark.parametrize("option", ["--feature-level-max", "--value-bytes-max"])
def test_local_rejects_a_bad_limit_before_it_restores(option: str) -> None:
    result = CliRunner().invoke(local, [f"--restore={REPOSITORY}", "--dir=new", f"{option}=5"])
    assert f"{option} must be" in str(result.exception)
    assert not Path("new").exists()


def test_unattended_members_need_an_absolute_time() -> None:
    with pytest.raises(Misconfigured, match="different time at each start"):
        run("n1", *UNATTENDED, "--to-time=10m")


def test_planted_unencrypted_objects_are_reported() -> None:
    assert "not encrypted" not in run("n1")
    forged = ScriptedHistory(DirectoryStore(REPOSITORY))
    forged.append_segment(5)
    assert run("n2").count("is not encrypted, although") == 1
    snapshot = str(REPOSITORY / forged.first_base.name)
    assert "is not encrypted, although" in run("n1", "--data-dir=other", url=snapshot)


def test_missing_path_is_not_called_a_snapshot() -> None:
    with pytest.raises(Misconfigured, match="missing does not exist"):
        run("n1", "--to-time=24h", url="missing")

"""How `dkv restore` treats the revisions after its backup: --keep-revision and --supersede."""

import io
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import Misconfigured
from dkv_actors.core.kv.revision_gaps import Gap
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_cli.node.restore import restore
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.file_format import BackupReader, pack_backup
from dkv_services.backup.object_store import StorageError
from tests.support.backup.sample_backup import read_disk_id, until_option
from tests.support.backup.scripted_history import ScriptedHistory

UNATTENDED = ("--if-empty", until_option(1))
OLD = "aa" * 16
NEW = "bb" * 16


@pytest.fixture(autouse=True)
def _backups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create the repository `source` at revision 3, and its snapshot of revision 1."""
    monkeypatch.chdir(tmp_path)
    history = ScriptedHistory(DirectoryStore(Path("source")))
    history.append_segment()
    Path("snapshot.dkv").write_bytes(Path("source", history.first_base.name).read_bytes())


def add_timeline(url: str, cluster: str, revision: int, timestamp_ms: int = 1) -> None:
    """Add a timeline. By default, it looks like the oldest one by its clock."""
    history = ScriptedHistory(DirectoryStore(Path(url)), bytes.fromhex(cluster))
    while history.revision < revision:
        history.write(b"k", timestamp_ms=timestamp_ms)
    history.upload_segment()


def run(*arguments: str, backup_url: str = "target") -> int:
    """Restore, and return the revision of the data directory, from which any jump starts."""
    member = ["--name=n1", "--data-dir=n1", "--initial-cluster=n1=a", "--insecure"]
    result = CliRunner().invoke(
        restore, [*arguments, *member], env={"DKV_BACKUP_URL": backup_url}, catch_exceptions=False
    )
    assert result.exit_code == 0, result.output
    disk_id = read_disk_id(Path("n1"))
    with (
        closing(DataDirectory(Path("n1"))) as directory,
        closing(directory.state_store(disk_id)) as store,
    ):
        return store.meta().revision


def test_revision_of_snapshot_is_kept() -> None:
    assert run("snapshot.dkv", "--keep-revision") == 1


def test_revision_of_recovered_snapshot_cannot_be_kept() -> None:
    file = Path("snapshot.dkv")
    reader = BackupReader(io.BytesIO(file.read_bytes()), file.name)
    header = reader.header._replace(gaps=(Gap(1, 1),))
    file.write_bytes(b"".join(pack_backup(header, reader.versions())))
    with pytest.raises(Misconfigured, match="saved by `dkv recover`"):
        run(file.name, "--keep-revision")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("source", "--keep-revision"), "needs a single snapshot"),
        (("snapshot.dkv", "--keep-revision", *UNATTENDED), "standard input"),
        (("-", "--keep-revision", f"--supersede={NEW}", *UNATTENDED), "used together"),
        (("source", f"--supersede={NEW}"), "needs --if-empty"),
    ],
)
def test_unsafe_options_are_refused(arguments: tuple[str, ...], message: str) -> None:
    with pytest.raises(Misconfigured, match=message):
        run(*arguments)


def test_attended_restore_starts_above_all_timelines() -> None:
    add_timeline("source", NEW, 9)
    assert run("source", f"--timeline={OLD}", "--to-revision=3") > 9


def test_attended_restore_of_an_older_timeline_needs_a_point() -> None:
    add_timeline("source", NEW, 9)
    with pytest.raises(Misconfigured, match=f"(?s)--to-revision 3,.*{NEW}"):
        run("source", f"--timeline={OLD}")
    assert run("source", f"--timeline={NEW}") > 9


@pytest.mark.parametrize("backup_url", ["", "absent", "source", "./source"])
def test_earlier_point_of_the_newest_timeline_needs_no_confirmation(backup_url: str) -> None:
    assert run("source", "--to-revision=2", *UNATTENDED, backup_url=backup_url) > 3


@pytest.mark.parametrize(
    ("source", "url"),
    [
        (("source", f"--timeline={OLD}"), "source"),
        (("source",), "target"),
        (("snapshot.dkv",), "target"),
    ],
)
def test_only_naming_the_newest_timeline_discards_it(source: tuple[str, ...], url: str) -> None:
    add_timeline(url, NEW, 9)
    add_timeline(url, "cc" * 16, 6)
    for supersede in ("", "cc" * 16, "b"):
        with pytest.raises(Misconfigured, match=f"at {url} .* --supersede {NEW}"):
            run(*source, *UNATTENDED, f"--supersede={supersede}")
    assert run(*source, *UNATTENDED, f"--supersede={NEW}") > 9


def test_old_snapshot_of_the_same_timeline_is_refused() -> None:
    with pytest.raises(Misconfigured, match=f"restore.supersede={OLD}"):
        run("snapshot.dkv", *UNATTENDED, backup_url="source")


def test_leftover_target_does_not_select_a_timeline() -> None:
    add_timeline("source", NEW, 9)
    with pytest.raises(Misconfigured, match=f"restore.timeline={NEW}"):
        run("source", "--to-revision=5", *UNATTENDED)


def test_failed_listing_stops_the_restore() -> None:
    Path("target").touch()
    with pytest.raises(StorageError, match="cannot check DKV_BACKUP_URL"):
        run("source", *UNATTENDED)


def test_drill_beside_production_is_not_taken_for_its_successor() -> None:
    add_timeline("source", NEW, 9, timestamp_ms=2_000)
    with pytest.raises(Misconfigured, match=f"(?s)side by side.*{OLD}"):
        run("source", *UNATTENDED)
    with pytest.raises(Misconfigured, match=f"(?s)--to-revision 9,.*{OLD}"):
        run("source", f"--timeline={NEW}")
    with pytest.raises(Misconfigured, match=f"--supersede {OLD}"):
        run("source", f"--timeline={NEW}", *UNATTENDED)
    assert run("source", f"--timeline={NEW}", f"--supersede={OLD}", *UNATTENDED) > 9

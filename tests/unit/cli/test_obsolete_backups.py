"""Backups of dkv 0.5 are refused with advice, and do not affect other timelines beside them."""

import io
import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from dkv._packing import pack
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from dkv_services.backup.catalog import Kind, parse_name
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.file_format import ObsoleteBackupError, pack_records
from dkv_services.backup.restore_point import RestoreTarget
from dkv_services.etcd.snapshot.detection import open_backup
from dkv_services.restore.source import Reporter, RestoreSource, open_verified
from tests.support.backup.scripted_history import ScriptedHistory

ADVICE = "restore it with dkv 1.0.0"
OLD_HEADER = pack({"compacted": 0, "leases": [], "access": b""})
OLD = "aa" * 16
NEW = "bb" * 16


def pack_old(first_line: bytes) -> bytes:
    return b"".join(pack_records(first_line, OLD_HEADER, []))


def add_old_timeline(directory: Path, writes: int = 2) -> None:
    ScriptedHistory(DirectoryStore(directory), bytes.fromhex(OLD)).append_segment(writes)
    for path in (directory / OLD).glob("*.dkv"):
        item = parse_name(f"{OLD}/{path.name}")
        assert item
        is_base = item.kind is Kind.SNAPSHOT
        path.write_bytes(pack_old(b"dkv-backup 4\n" if is_base else b"dkv-changes 1\n"))


def add_new_timeline(directory: Path) -> ScriptedHistory:
    """Add a timeline with a base at revision 10, and a segment up to revision 12."""
    history = ScriptedHistory(DirectoryStore(directory), bytes.fromhex(NEW))
    for item in (history.first_access, history.first_base):
        (directory / item.name).unlink()
    (directory / history.append_segment(9).name).unlink()
    history.upload_base()
    history.append_segment()
    return history


def restore(directory: Path, timeline: str, target: RestoreTarget) -> int:
    source = RestoreSource(str(directory), target=target, timeline=timeline)
    with open_verified(source, directory, Reporter()) as backup:
        return backup.summary.header.revision


def run_backup(directory: Path, *arguments: str) -> Result:
    return CliRunner().invoke(cli, ["backup", *arguments], env={"DKV_BACKUP_URL": str(directory)})


@pytest.mark.parametrize("number", [2, 3, 4])
def test_snapshot_is_refused(number: int) -> None:
    with pytest.raises(ObsoleteBackupError, match=ADVICE):
        open_backup(io.BytesIO(pack_old(b"dkv-backup %d\n" % number)), "old.dkv")


@pytest.mark.parametrize("arguments", [["verify"], ["log"], ["export", ""]], ids=str)
def test_commands_refuse_a_repository(tmp_path: Path, arguments: list[str]) -> None:
    add_old_timeline(tmp_path)
    result = run_backup(tmp_path, *arguments)
    assert result.exit_code not in (Exit.OK, Exit.UNHEALTHY)
    assert ADVICE in result.stderr
    assert not result.stdout


@pytest.mark.parametrize(
    ("target", "revision"),
    [(RestoreTarget(), 12), (RestoreTarget(revision=10), 10), (RestoreTarget(time_ms=11_000), 11)],
)
def test_only_the_new_timeline_of_a_mixed_repository_is_restored(
    tmp_path: Path, target: RestoreTarget, revision: int
) -> None:
    add_old_timeline(tmp_path)
    add_new_timeline(tmp_path)
    assert restore(tmp_path, NEW, target) == revision
    with pytest.raises(ObsoleteBackupError, match=ADVICE):
        restore(tmp_path, OLD, RestoreTarget(revision=2))


def test_verify_skips_the_old_timeline_of_a_mixed_repository(tmp_path: Path) -> None:
    add_old_timeline(tmp_path)
    add_new_timeline(tmp_path)
    result = run_backup(tmp_path, "verify", "--output=jsonl")
    assert result.exit_code == Exit.OK, result.output
    assert json.loads(result.stdout)["timeline"] == NEW
    assert f"timeline {OLD} is skipped" in result.stderr


def test_restore_warns_if_an_old_timeline_may_have_later_revocations(tmp_path: Path) -> None:
    add_old_timeline(tmp_path, writes=20)
    add_new_timeline(tmp_path)
    warnings: list[str] = []
    source = RestoreSource(str(tmp_path), target=RestoreTarget(revision=12), timeline=NEW)
    with open_verified(source, tmp_path, Reporter(warn=warnings.append)) as backup:
        assert backup.summary.header.revision == 12
    assert any(f"revoked in timeline {OLD}" in text and ADVICE in text for text in warnings)


def test_flipped_bit_in_the_format_number_is_damage(tmp_path: Path) -> None:
    path = tmp_path / add_new_timeline(tmp_path).upload_base().name
    path.write_bytes(path.read_bytes().replace(b"dkv-backup 5", b"dkv-backup 4"))
    assert restore(tmp_path, NEW, RestoreTarget()) == 12
    assert run_backup(tmp_path, "verify").exit_code == Exit.UNHEALTHY

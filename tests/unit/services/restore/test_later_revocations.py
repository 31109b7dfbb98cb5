"""A restore to a point before an earlier restore keeps the revocations that were made since."""

from pathlib import Path

import pytest

from dkv._protocol.access import Revocation
from dkv_actors.core.kv.access import Access, unpack_access
from dkv_services.backup.directory_store import DirectoryStore
from dkv_services.backup.object_store import StorageError
from dkv_services.backup.restore_point import RestoreTarget
from dkv_services.restore.source import Reporter, RestoreSource, open_verified
from tests.support.backup.scripted_history import ScriptedHistory

OLD, STOLEN, OTHER = (Revocation(name, 1, 100, b"", "admin", 1) for name in ("old", "anna", "bob"))


@pytest.fixture(autouse=True)
def _source(tmp_path: Path) -> None:
    """Write the timeline to restore, which ends at revision 3."""
    history = ScriptedHistory(DirectoryStore(tmp_path))
    history.append_segment()
    history.upload_access(Access(revoked=(OLD,)).pack())


def add_timeline(directory: Path, revision: int, access: Access) -> list[Path]:
    """Add a cluster that began at `revision`, and return the two files that have its rules."""
    history = ScriptedHistory(DirectoryStore(directory), bytes([revision]) * 16)
    for item in (history.first_access, history.first_base):
        (directory / item.name).unlink()
    while history.revision < revision:
        history.write(b"k")
    items = (history.upload_access(access.pack()), history.upload_base())
    return [directory / item.name for item in items]


def restore(directory: Path) -> tuple[Access, str]:
    """Return the restored rules, and the warnings."""
    warnings: list[str] = []
    source = RestoreSource(str(directory), target=RestoreTarget(revision=2), timeline="aaaa")
    with open_verified(source, directory, Reporter(warnings.append)) as backup:
        return unpack_access(backup.summary.header.access), "\n".join(warnings)


def test_every_later_timeline_adds_its_revocations_but_no_roles(tmp_path: Path) -> None:
    add_timeline(tmp_path, 10, Access(roles={"later": ()}, revoked=(OLD, STOLEN)))
    add_timeline(tmp_path, 20, Access(revoked=(OTHER,)))
    access, warnings = restore(tmp_path)
    assert sorted(access.revoked) == [STOLEN, OTHER, OLD]
    assert not access.roles
    assert "stay in force: anna." in warnings


def test_prolonged_revocation_replaces_the_original(tmp_path: Path) -> None:
    prolonged = Revocation("old", 1, 200, b"", "admin", 2)
    add_timeline(tmp_path, 10, Access(revoked=(prolonged,)))
    assert restore(tmp_path)[0].revoked == (prolonged,)


def test_earlier_timeline_adds_nothing(tmp_path: Path) -> None:
    add_timeline(tmp_path, 1, Access(revoked=(OTHER,)))
    assert restore(tmp_path)[0].revoked == (OLD,)


@pytest.mark.parametrize("writes", [1, 5])
def test_overlapping_timeline_counts_whatever_its_revision(tmp_path: Path, writes: int) -> None:
    """The old cluster may have outlived the restore, or a clock may have been wrong."""
    other = ScriptedHistory(DirectoryStore(tmp_path), b"\xdd" * 16)
    other.append_segment(writes)
    other.upload_access(Access(revoked=(STOLEN,)).pack())
    assert restore(tmp_path)[0].revoked == (OLD, STOLEN)


def test_damaged_rules_are_read_from_a_base_or_else_reported(tmp_path: Path) -> None:
    rules, base = add_timeline(tmp_path, 10, Access(revoked=(STOLEN,)))
    rules.write_bytes(b"damaged")
    assert restore(tmp_path)[0].revoked == (OLD, STOLEN)
    base.write_bytes(b"damaged")
    access, warnings = restore(tmp_path)
    assert access.revoked == (OLD,)
    assert "will work again" in warnings


def test_failed_download_fails_the_restore_unless_a_base_has_the_rules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rules, base = add_timeline(tmp_path, 10, Access(revoked=(STOLEN,)))
    failing = {rules}
    open_read = DirectoryStore.open_read

    def open_or_fail(store: DirectoryStore, name: str) -> object:
        if tmp_path / name in failing:
            raise StorageError("timed out")
        return open_read(store, name)

    monkeypatch.setattr(DirectoryStore, "open_read", open_or_fail)
    assert restore(tmp_path)[0].revoked == (OLD, STOLEN)
    failing.add(base)
    with pytest.raises(StorageError, match="timed out"):
        restore(tmp_path)

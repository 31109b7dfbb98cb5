"""Tests for the options that the backup commands share."""

import click
import pytest

from dkv._errors import Misconfigured
from dkv_cli.backup_options import resolve_recipients
from dkv_cli.time_types import TIME
from dkv_services.backup.encryption import AgeIdentity


@pytest.mark.parametrize(
    "text", ["1970-01-01T00:00:01.001Z", "1970-01-01 01:00:01.001+01:00", "10m", "600s ago"]
)
def test_times_are_exact(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr("dkv_cli.time_types.now_ms", lambda: 601_001)
    assert TIME(text) == 1_001


@pytest.mark.parametrize(
    "text", ["", "600", "1.2.3m", "yesterday", "1926-11-24T09:30:00Z", "2026-11-24T09:30:00"]
)
def test_invalid_and_ambiguous_times_are_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter):
        TIME(text)


def test_bucket_needs_either_recipients_or_an_opt_out() -> None:
    pytest.importorskip("pyrage")
    keys = sorted(AgeIdentity.generate().recipient for _ in range(2))
    assert resolve_recipients("s3://b", [keys[1], ", ".join(keys)], [], False) == tuple(keys)
    assert resolve_recipients("s3://b", [], [], True) == ()
    assert resolve_recipients("directory", [], [], False) == ()
    with pytest.raises(click.UsageError, match="needs a recipient"):
        resolve_recipients("s3://b", [], [], False)
    with pytest.raises(click.UsageError, match="cannot be used with"):
        resolve_recipients("s3://b", keys, [], True)
    with pytest.raises(Misconfigured, match="invalid recipient"):
        resolve_recipients("directory", [""], [], False)


def test_empty_variable_does_not_turn_encryption_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DKV_BACKUP_RECIPIENT", "")
    with pytest.raises(click.UsageError, match="DKV_BACKUP_RECIPIENT is empty"):
        resolve_recipients("directory", [], [], False)
    assert resolve_recipients("directory", [], [], True) == ()

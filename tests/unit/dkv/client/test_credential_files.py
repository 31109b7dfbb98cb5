"""Tests for reloading a client's credentials."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from dkv._security.secrets import read_secret
from dkv.client._config.credentials import CredentialFiles
from tests.support.certificates.ca_directory import NOW_S, CaFixture


def test_unusable_key_is_not_decrypted_at_every_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    CaFixture(tmp_path).provision()
    key = tmp_path / "admin.key"
    files = CredentialFiles(
        cert=tmp_path / "admin.cert", key=key, cacert=tmp_path / "trust", passphrase="secret"
    )
    files.load(NOW_S)
    reader = Mock(wraps=read_secret)
    monkeypatch.setattr("dkv._security.identity.read_secret", reader)
    saved = key.replace(tmp_path / "saved")
    (tmp_path / "n1.key").replace(key)
    assert not files.reload_if_changed(NOW_S)
    assert not files.reload_if_changed(NOW_S)
    assert reader.call_count == 1
    key.write_bytes(saved.read_bytes() + b"\n")
    assert files.reload_if_changed(NOW_S)

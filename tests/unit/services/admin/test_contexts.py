"""Saving, selecting and deleting contexts."""

from pathlib import Path

import pytest

from dkv._errors import Misconfigured
from dkv.client._config.contexts import Context, all_contexts, find_context
from dkv_services.admin.contexts import delete_context, save_context, use_context

PRODUCTION = Context("production", ("kv.example:3000",), "/p/me.cert", "/p/me.key", "/p/trust")


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "dkv"


def test_saved_context_can_be_loaded() -> None:
    save_context(PRODUCTION)
    assert find_context("production") == PRODUCTION
    assert all_contexts() == ([PRODUCTION], "")


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", "{", '{"endpoints": 5}', '{"endpoints": ["a:1"], "insecure": "no"}']
)
def test_corrupt_file_is_reported_and_can_be_deleted(config: Path, text: str) -> None:
    save_context(PRODUCTION)
    use_context("production")
    (config / "contexts" / "production.json").write_text(text)
    with pytest.raises(Misconfigured, match=r"production\.json is corrupt; delete it, or recreate"):
        find_context("production")
    delete_context("production")
    assert all_contexts() == ([], "")

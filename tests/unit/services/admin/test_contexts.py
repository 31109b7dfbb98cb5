"""Saving contexts, without ever replacing the context of another cluster automatically."""

from pathlib import Path

import pytest

from dkv._errors import Misconfigured
from dkv.client._config.contexts import Context, all_contexts, current_name, find_context
from dkv_services.admin.contexts import delete_context, offer_context, save_context, use_context

PRODUCTION = Context("production", ("kv.example:3000",), "/p/me.cert", "/p/me.key", "/p/trust")
LOCAL = Context("local", ("127.0.0.1:3000",), "/l/admin.cert", "/l/admin.key", "/l/trust")


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("ENDPOINT", "CONTEXT", "INSECURE"):
        monkeypatch.delenv(f"DKVCTL_{name}", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "dkv"


def test_saved_context_can_be_loaded() -> None:
    save_context(PRODUCTION)
    assert find_context("production") == PRODUCTION
    assert all_contexts() == ([PRODUCTION], "")


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", "\0", '{"endpoints": 5}', '{"endpoints": ["a:1"], "insecure": "no"}']
)
def test_corrupt_file_is_reported_and_can_be_deleted(config: Path, text: str) -> None:
    save_context(PRODUCTION)
    use_context("production")
    (config / "contexts" / "production.json").write_text(text)
    with pytest.raises(Misconfigured, match=r"production\.json is corrupt; delete it, or recreate"):
        find_context("production")
    delete_context("production")
    assert all_contexts() == ([], "")


# The context that `dkv local` offers to save


def test_first_context_becomes_current() -> None:
    assert offer_context(LOCAL) == ("", "")
    assert (find_context("local"), current_name()) == (LOCAL, "local")
    new_context = LOCAL._replace(endpoints=("127.0.0.1:4000",))
    assert offer_context(new_context) == ("", "")
    assert find_context("local") == new_context


def test_current_context_of_another_cluster_stays_current() -> None:
    save_context(PRODUCTION)
    use_context("production")
    options, hint = offer_context(LOCAL)
    assert options == " --context local"
    assert hint.startswith("The current context is still production.")
    assert "`dkvctl context use local`" in hint
    assert (find_context("local"), current_name()) == (LOCAL, "production")


def test_context_of_another_cluster_is_not_replaced() -> None:
    for existing in (PRODUCTION, Context("production", ("a:1",), insecure=True)):
        save_context(existing)
        options, hint = offer_context(LOCAL._replace(name="production"))
        assert options == ""
        assert "export DKVCTL_ENDPOINT=127.0.0.1:3000 DKVCTL_CERT=/l/admin.cert" in hint
        assert find_context("production") == existing


def test_failed_save_suggests_environment_variables(config: Path) -> None:
    config.write_text("a file where the directory should be")
    options, hint = offer_context(LOCAL)
    assert options == ""
    assert "Cannot save context" in hint
    assert "export DKVCTL_ENDPOINT=" in hint


def test_context_option_is_suggested_if_variables_select_another_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DKVCTL_ENDPOINT", "kv.example:3000")
    assert offer_context(LOCAL) == (" --context local", "")
